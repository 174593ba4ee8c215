using System.Globalization;
using Akka;
using Akka.Actor;
using Akka.Persistence;
using Akka.Persistence.Cairn.Query;
using Akka.Persistence.Query;
using Akka.Streams;
using Akka.Streams.Dsl;

namespace Cairn.Bench;

/// <summary>Akka.NET's part of "Features and sizes" in ops/docs/performance.md.</summary>
internal sealed class Features(ActorSystem system, int journals)
{
    private const int InFlight = 128;

    private static readonly byte[] State = System.Security.Cryptography.RandomNumberGenerator.GetBytes(1024);

    private readonly CairnReadJournal _queries = PersistenceQuery.Get(system).ReadJournalFor<CairnReadJournal>(CairnReadJournal.Identifier);
    private readonly IActorRef[] _carts = new IActorRef[journals];

    /// <summary>Reads a step from each line of the input, and prints the step's count.</summary>
    public async Task ServeAsync()
    {
        while (Console.ReadLine()?.Split(' ') is { } step)
        {
            Console.WriteLine(await (step[0] switch
            {
                "Connect" => AskAsync(1, _ => Start("Unused"), "events"),
                "List" => CountAsync(_queries.CurrentPersistenceIds()),
                "Recover" => AskAsync(journals, n => _carts[n] = Start($"Cart|{n}"), "events"),
                "Tag" => CountAsync(_queries.CurrentEventsByTag("tag-0")),
                "All" => CountAsync(_queries.CurrentAllEvents()),
                "Save" => AskAsync(journals, n => _carts[n], "save"),
                "Load" => AskAsync(journals, n => Start($"Cart|{n}"), "snapshots"),
                "Delete" => AskAsync(journals, n => _carts[n], long.Parse(step[1], CultureInfo.InvariantCulture)),
                "Long" => AskAsync(1, _ => Start("Long"), "events"),
                _ => throw new ArgumentException($"There is no step {step[0]}"),
            }));
        }
    }

    private IActorRef Start(string id) => system.ActorOf(Props.Create<Cart>(id));

    private Task<long> AskAsync(int actors, Func<int, IActorRef> actor, object message) =>
        Source.From(Enumerable.Range(0, actors))
            .SelectAsyncUnordered(InFlight, n => actor(n).Ask<long>(message, TimeSpan.FromMinutes(2)))
            .RunAggregate(0L, (sum, count) => sum + count, system.Materializer());

    private Task<long> CountAsync<T>(Source<T, NotUsed> items) => items.RunAggregate(0L, (count, _) => count + 1, system.Materializer());

    private sealed class Cart(string id) : UntypedPersistentActor
    {
        private long _events;
        private long _snapshots;
        private IActorRef? _asker;

        public override string PersistenceId => id;

        protected override void OnRecover(object message)
        {
            _events += message is byte[] { Length: > 0 } ? 1 : 0;
            _snapshots += message is SnapshotOffer { Snapshot: byte[] state } && state.Length == State.Length ? 1 : 0;
        }

        protected override void OnCommand(object message)
        {
            switch (message)
            {
                case "events" or "snapshots":
                    Sender.Tell(message is "events" ? _events : _snapshots);
                    break;
                case "save":
                    _asker = Sender;
                    SaveSnapshot(State);
                    break;
                case long to:
                    _asker = Sender;
                    DeleteMessages(to);
                    break;
                case SaveSnapshotSuccess or DeleteMessagesSuccess:
                    _asker.Tell(1L);
                    break;
            }
        }
    }
}

using Akka.Persistence;
using Akka.Persistence.Journal;

namespace Cairn.Tests.Support;

/// <summary>
/// Appends the next six numbers, in every way to persist, and replies with its count. Every fifth round saves a snapshot.
/// </summary>
public sealed class Counter : ReceivePersistentActor
{
    public const string Round = "round";
    public const string Read = "read";

    private List<int> _numbers = [];
    private int _next;

    public Counter(string id)
    {
        PersistenceId = id;
        Recover<SnapshotOffer>(offer => _numbers = [.. (int[])offer.Snapshot]);
        Recover<int>(number => _numbers.Add(number));
        Recover<RecoveryCompleted>(_ => _next = _numbers.Count);
        Command<string>(command => command == Read, _ => Sender.Tell(_numbers.ToArray()));
        Command<string>(command => command == Round, _ =>
        {
            Persist(Next(), Apply);
            PersistAll([Next(), Next()], Apply);
            PersistAsync(Next(), Apply);
            PersistAllAsync([Next(), Next()], Apply);
            DeferAsync("done", _ =>
            {
                if (_numbers.Count % 30 == 0)
                {
                    SaveSnapshot(_numbers.ToArray());
                }
                Sender.Tell(_numbers.Count);
            });
        });
        Command<SaveSnapshotSuccess>(_ => { });
        Command<SaveSnapshotFailure>(failure => throw failure.Cause);
    }

    public override string PersistenceId { get; }

    private Tagged Next() => new(_next++, ["numbers"]);

    private void Apply(Tagged item) => _numbers.Add((int)item.Payload);
}

public sealed record Delivery(long Id, string Text);

/// <summary>Delivers each text until it gets the delivery's id back.</summary>
public sealed class Courier : AtLeastOnceDeliveryReceiveActor
{
    private IActorRef _replyTo = ActorRefs.Nobody;

    public Courier(string id, ActorPath destination)
    {
        PersistenceId = id;
        void Send(string text) => Deliver(destination, delivery => new Delivery(delivery, text));
        Recover<SnapshotOffer>(offer => SetDeliverySnapshot((AtLeastOnceDeliverySnapshot)offer.Snapshot));
        Recover<string>(Send);
        Recover<Delivery>(confirmed => ConfirmDelivery(confirmed.Id));
        Command<string>(text => Persist(text, Send));
        Command<Delivery>(confirmed => Persist(confirmed, _ => Sender.Tell(ConfirmDelivery(confirmed.Id))));
        Command<IActorRef>(replyTo =>
        {
            SaveSnapshot(GetDeliverySnapshot());
            _replyTo = replyTo;
        });
        Command<SaveSnapshotSuccess>(success => _replyTo.Tell(success));
    }

    public override string PersistenceId { get; }
}

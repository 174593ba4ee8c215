using Akka;
using Akka.Actor;
using Akka.Event;
using Akka.Pattern;
using Akka.Persistence;
using Akka.Persistence.Cairn.Query;
using Akka.Persistence.Query;
using Akka.Streams;
using Akka.Streams.Dsl;

namespace Cairn.Example;

/// <summary>The totals and the offset are stored together, so that each sale counts once.</summary>
public sealed record Sales(Line[] Totals, long Offset);

/// <summary>Counts the sold items of all carts, and publishes the new totals with each sale.</summary>
public sealed class SalesProjection : ReceivePersistentActor
{
    private Sales _sales = new([], 0);

    public SalesProjection(Action<string, Sales> publish)
    {
        Recover<Sales>(sales => _sales = sales);
        Recover<RecoveryCompleted>(_ => Context.System.ReadJournalFor<CairnReadJournal>(CairnReadJournal.Identifier)
            .EventsByTag(SaleTagger.Tag, Offset.Sequence(_sales.Offset))
            .RunWith(
                Sink.ActorRefWithAck<EventEnvelope>(Self, NotUsed.Instance, Done.Instance, PoisonPill.Instance), Context.Materializer()));
        Command<NotUsed>(_ => Sender.Tell(Done.Instance));
        Command<EventEnvelope>(envelope => Persist(Add(envelope), sales =>
        {
            _sales = sales;
            publish(envelope.PersistenceId, sales);
            Sender.Tell(Done.Instance);
        }));
        Command<Status.Failure>(failure =>
        {
            Log.Error(failure.Cause, "The query has failed");
            Context.Stop(Self);
        });
    }

    public override string PersistenceId => "projection|sales";

    /// <summary>After a failed query or persist, it starts again and continues from the stored offset.</summary>
    public static Props Supervised(Action<string, Sales> publish) => BackoffSupervisor.Props(Backoff.OnStop(
        Props.Create(() => new SalesProjection(publish)), "projection", TimeSpan.FromSeconds(1), TimeSpan.FromSeconds(30), 0.2, -1));

    private Sales Add(EventEnvelope envelope) =>
        new(Line.Sum([.. _sales.Totals, .. ((CheckedOut)envelope.Event).Lines]), ((Sequence)envelope.Offset).Value);
}

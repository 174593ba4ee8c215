using System.Collections.Immutable;
using Akka;
using Akka.Actor;
using Akka.Persistence;
using Akka.Persistence.Cairn.Query;
using Akka.Persistence.Query;
using Akka.Streams;
using Akka.Streams.Dsl;

namespace Cairn.Example;

/// <summary>The totals and the offset are stored together, so that each sale counts once.</summary>
public sealed record Sales(ImmutableDictionary<string, int> Totals, long Offset);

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
        // The restart continues from the stored offset.
        Command<Status.Failure>(failure => throw failure.Cause);
    }

    public override string PersistenceId => "projection|sales";

    private Sales Add(EventEnvelope envelope) => new(
        ((CheckedOut)envelope.Event).Items.Aggregate(
            _sales.Totals, (totals, sold) => totals.SetItem(sold.Key, totals.GetValueOrDefault(sold.Key) + sold.Value)),
        ((Sequence)envelope.Offset).Value);
}

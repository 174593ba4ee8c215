using System.Runtime.CompilerServices;
using System.Runtime.Serialization;
using Akka.Actor;
using Akka.Event;
using Akka.Persistence.Query;
using Akka.Streams.Dsl;
using Cairn.Client;
using Join = Cairn.Api.V1.ConsumeRequest.Types.Join;

namespace Akka.Persistence.Cairn.Query;

/// <summary>Deserializes the batches of consumer groups, and answers those that have nothing to emit.</summary>
internal sealed class GroupSources
{
    private readonly CairnClient _client;
    private readonly Envelopes _envelopes;
    private readonly RunningMembers _members;
    private readonly ILoggingAdapter _log;

    public GroupSources(ActorSystem system, CairnClient client, Envelopes envelopes)
    {
        (_client, _envelopes) = (client, envelopes);
        _members = CairnPersistence.For(system).Members;
        _log = Logging.GetLogger(system, typeof(CairnReadJournal));
        // Before Cluster Sharding stops, which would make handlers fail their batches.
        CoordinatedShutdown.Get(system).AddTask(CoordinatedShutdown.PhaseServiceStop, "cairn-leave-groups", _members.StopAsync);
    }

    /// <summary>A batch can go stale while it waits for demand.</summary>
    public Source<EventBatch, NotUsed> Of(Join join) => Source
        .FromGraph(new PagedSource<EventBatch>(cancellation => BatchesAsync(join, cancellation)))
        .Where(batch => !batch.IsStale)
        .Via(_members.Switch.Flow<EventBatch>());

    private async IAsyncEnumerable<IReadOnlyList<EventBatch>> BatchesAsync(
        Join join, [EnumeratorCancellation] CancellationToken cancellation)
    {
        using var running = _members.Add();
        await foreach (var batch in _client.ConsumeAsync(join, cancellation).ConfigureAwait(false))
        {
            var (envelopes, events) = (new List<EventEnvelope>(), new List<KeyedEvent>());
            if (Convert(batch, envelopes, events) is { } error)
            {
                _log.Warning(error, "Failing a batch of group [{0}]. {1}", join.Group, error.Message);
                batch.Fail(error.Message);
            }
            else if (envelopes.Count == 0)
            {
                batch.Ack();
            }
            else
            {
                yield return [new EventBatch(batch, envelopes, events)];
            }
        }
    }

    /// <summary>Fills both lists, up to an event that cannot be read. Returns the error for that one.</summary>
    private SerializationException? Convert(ConsumedBatch batch, List<EventEnvelope> envelopes, List<KeyedEvent> events)
    {
        foreach (var (persistenceId, key, stored) in batch.Events)
        {
            var first = envelopes.Count;
            if (_envelopes.Convert([new Delivery(persistenceId, stored, NoOffset.Instance, NoOffset.Instance)], envelopes) is { } error)
            {
                return error;
            }
            events.Add(new KeyedEvent(persistenceId, key, envelopes[first..]));
        }
        return null;
    }
}

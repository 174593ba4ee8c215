using Akka.Persistence.Query;
using Cairn.Client;

namespace Akka.Persistence.Cairn.Query;

/// <summary>A stored event of a consumer group. To handle it once, store its key with the results of all its envelopes.</summary>
/// <param name="PersistenceId">Its journal.</param>
/// <param name="Key">Identifies it within that journal, even across a restore.</param>
/// <param name="Envelopes">Usually one. An event adapter can yield several or none, and a durable state has none.</param>
public sealed record KeyedEvent(string PersistenceId, EventKey Key, IReadOnlyList<EventEnvelope> Envelopes);

/// <summary>
/// Events of a consumer group that await one answer. It is thread-safe. Only the first answer counts, and only until the member
/// reconnects or leaves. Without one, the group delivers the events again.
/// </summary>
public sealed class EventBatch
{
    private readonly ConsumedBatch _batch;

    internal EventBatch(ConsumedBatch batch, IReadOnlyList<EventEnvelope> envelopes, IReadOnlyList<KeyedEvent> events) =>
        (_batch, Envelopes, Events) = (batch, envelopes, events);

    /// <summary>At least one event, in order for each persistence id. They have no offset, because the group keeps the progress.</summary>
    public IReadOnlyList<EventEnvelope> Envelopes { get; }

    /// <summary>Each stored event with its key and its part of <see cref="Envelopes"/>, in the same order.</summary>
    public IReadOnlyList<KeyedEvent> Events { get; }

    /// <summary>
    /// The assignment epoch. It rises whenever ids move between members, so a destination can refuse the write of a member that has
    /// stalled. It never falls.
    /// </summary>
    public long Epoch => _batch.Epoch;

    internal bool IsStale => _batch.IsStale;

    /// <summary>Reports that every event is processed. It does not wait for the cluster.</summary>
    public void Ack() => _batch.Ack();

    /// <summary>Asks for the events again, in smaller batches. Operators see the first 200 bytes of the error.</summary>
    public void Fail(string error) => _batch.Fail(error);

    /// <summary>Asks for the events again, in smaller batches. Operators see the error's type and the start of its message.</summary>
    public void Fail(Exception error)
    {
        ArgumentNullException.ThrowIfNull(error);
        Fail($"{error.GetType().Name}: {error.Message}");
    }
}

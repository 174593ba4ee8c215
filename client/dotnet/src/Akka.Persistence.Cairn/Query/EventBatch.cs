using Akka.Persistence.Query;
using Cairn.Client;

namespace Akka.Persistence.Cairn.Query;

/// <summary>
/// Events of a consumer group that await one answer. It is thread-safe. Only the first answer counts, and only until the member
/// reconnects or leaves. Without one, the group delivers the events again.
/// </summary>
public sealed class EventBatch
{
    private readonly ConsumedBatch _batch;

    internal EventBatch(ConsumedBatch batch, IReadOnlyList<EventEnvelope> envelopes) => (_batch, Envelopes) = (batch, envelopes);

    /// <summary>At least one event, in order for each persistence id. They have no offset, because the group keeps the progress.</summary>
    public IReadOnlyList<EventEnvelope> Envelopes { get; }

    /// <summary>
    /// The assignment epoch. It rises whenever ids move between members, so a destination can refuse the write of a member that has
    /// stalled. A restore can lower it.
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

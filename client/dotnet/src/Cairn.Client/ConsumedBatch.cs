using Cairn.Api.V1;

namespace Cairn.Client;

/// <summary>An event of a consumer group. To handle it once, store its key with its results.</summary>
public readonly record struct ConsumedEvent(string PersistenceId, EventKey Key, StoredEvent Stored);

/// <summary>
/// Events of a consumer group that await one answer. It is thread-safe. Only the first answer counts, and only while the stream that
/// delivered the batch lasts. Without one, the group delivers the events again.
/// </summary>
public sealed class ConsumedBatch
{
    /// <summary>The node keeps 200 bytes, and would end the stream for an oversized message.</summary>
    private const int ErrorLengthMax = 200;

    private readonly ConsumeResponse _message;
    private readonly MemberStream _stream;
    private int _answered;

    internal ConsumedBatch(ConsumeResponse message, MemberStream stream) => (_message, _stream) = (message, stream);

    /// <summary>The events of each persistence id, in order.</summary>
    public IReadOnlyList<ConsumedJournal> Journals => _message.Journals;

    /// <summary>The events of <see cref="Journals"/> with their keys, in the same order.</summary>
    public IEnumerable<ConsumedEvent> Events => Journals.SelectMany(journal => journal.Events.Select((stored, index) =>
        new ConsumedEvent(journal.PersistenceId, new(journal.Generations.ElementAtOrDefault(index), stored.Position), stored)));

    /// <summary>The assignment epoch, which rises whenever ids move between members. It never falls.</summary>
    public long Epoch => (long)_message.Epoch;

    /// <summary>Whether its stream has ended or its member is leaving, so that an answer would do nothing.</summary>
    public bool IsStale => !_stream.IsOpen;

    internal bool IsHeartbeat => _message.BatchId == 0;

    /// <summary>Reports that every event is processed. It does not wait for the cluster.</summary>
    public void Ack() => Answer(new() { Ack = _message.BatchId });

    /// <summary>Asks for the events again, in smaller batches. Operators see the first 200 bytes of the error.</summary>
    public void Fail(string error)
    {
        ArgumentNullException.ThrowIfNull(error);
        Answer(new() { Fail = new() { BatchId = _message.BatchId, Error = error[..Math.Min(error.Length, ErrorLengthMax)] } });
    }

    private void Answer(ConsumeRequest answer)
    {
        if (Interlocked.Exchange(ref _answered, 1) == 0)
        {
            _stream.Send(answer);
        }
    }
}

using System.Collections.Immutable;
using Cairn.Client;

namespace Akka.Persistence.Cairn.Journal;

/// <summary>
/// Stores batches on the condition that their writer has seen the journal's latest event.
/// </summary>
/// <remarks>
/// The condition is <c>After</c>, the highest sequence number that the writer knows. That is usually one below the batch's first number.
/// It is lower if numbers were skipped: by a rejected write, or by a snapshot above the highest number. Two bounded maps remember those
/// cases. Without its entry, a write behind such a gap conflicts and the actor recovers again, unless it is the first write of its
/// incarnation and another writer has filled exactly that gap.
/// </remarks>
internal sealed class Appender(CairnClient client)
{
    /// <summary>The highest number of each journal that was recovered and has not been written since.</summary>
    private readonly RecentNumbers<string> _recovered = new();

    /// <summary>The highest number known to each writer whose last atomic write was rejected.</summary>
    private readonly RecentNumbers<(string PersistenceId, string WriterId)> _beforeRejection = new();

    public void Recovered(string persistenceId, long highest) => _recovered.Set(persistenceId, highest);

    /// <summary>Returns the batch's rejections.</summary>
    public async Task<IImmutableList<Exception?>?> AppendAsync(Batch batch, CancellationToken cancellation)
    {
        var writer = (batch.PersistenceId, batch.WriterId);
        var (remembered, recovered) = (_beforeRejection.Get(writer), _recovered.Get(batch.PersistenceId));
        var after = remembered ?? Math.Min(batch.First - 1, recovered ?? long.MaxValue);
        if (remembered is not null)
        {
            _beforeRejection.Remove(writer);
        }
        foreach (var request in batch.Requests)
        {
            request.After = after;
            try
            {
                try
                {
                    await client.WriteAsync(request, cancellation).ConfigureAwait(false);
                }
                catch (CairnException error) when (FollowsOwnEvent(request, error.Failure))
                {
                    await client.WriteAsync(new(request) { After = error.Failure.Highest }, cancellation).ConfigureAwait(false);
                }
            }
            catch (Exception error) when (request != batch.Requests[0])
            {
                // Akka.NET gives one error to every event of the batch, so it must not say that they had no effect.
                throw new UnknownOutcomeException(
                    $"Cairn stored the events of [{batch.PersistenceId}] up to {after}, and then: {error.Message}",
                    (error as CairnException)?.Failure ?? new Wire.Failure { Reason = Wire.Reason.Unknown });
            }
            // Not the response's highest number: after a retry, that may include another writer's events.
            after = request.AtomicWrites[^1].Events[^1].SequenceNumber;
        }
        if (recovered is not null && batch.Requests.Count > 0)
        {
            _recovered.Remove(batch.PersistenceId);
        }
        if (batch.EndsWithRejection)
        {
            _beforeRejection.Set(writer, after);
        }
        return batch.Rejections;
    }

    /// <summary>A writer has seen the latest event if it wrote that event. This covers the gaps that the maps have forgotten.</summary>
    private static bool FollowsOwnEvent(Wire.WriteRequest request, Wire.Failure failure) =>
        failure.Reason == Wire.Reason.Conflict
        && failure.WriterId.Length > 0
        && failure.WriterId == request.WriterId
        && failure.Highest < request.AtomicWrites[0].Events[0].SequenceNumber;
}

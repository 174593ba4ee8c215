using System.Runtime.CompilerServices;
using Cairn.Api.V1;
using Request = Cairn.Api.V1.PipelineRequest.Types.Request;

namespace Cairn.Client;

/// <summary>
/// A thread-safe client for one cluster. A call is retried, on other endpoints too, until its outcome is known or its timeout ends. It
/// then fails with a <see cref="CairnException"/>, or an <see cref="UnknownOutcomeException"/> if it may have been applied. Concurrent
/// calls have no order, so keep one write in flight per journal. All reads are linearizable.
/// </summary>
/// <param name="settings">The constructor checks them and reads their files. The client connects on its first call.</param>
/// <param name="warn">
/// Receives what no call reports: invalid new credential files, and a group member that cannot reconnect or whose group is paused.
/// </param>
public sealed partial class CairnClient(ClientSettings settings, Action<string>? warn = null) : IDisposable
{
    private readonly Connections _connections = new(settings, warn);
    private readonly Action<string> _warn = warn ?? (_ => { });

    /// <summary>The total time for one call.</summary>
    public TimeSpan Timeout { get; } = settings.Timeout;

    /// <summary>
    /// Stores atomic writes, at most once. Set <c>After</c>, and a writer id that is unique to the writer's incarnation. Fails unless
    /// every atomic write is stored, so a conflict is an exception.
    /// </summary>
    public async Task<WriteResponse> WriteAsync(WriteRequest request, CancellationToken cancellation = default)
    {
        // The node would end the pipeline that all writers share.
        var bytes = Limits.AtMost(request.CalculateSize(), Limits.RequestBytesMax, "bytes in a write request");
        var operation = Command("write to", request.PersistenceId, cancellation);
        var response = (await operation.PipelineAsync(new Request { Write = request }, bytes).ConfigureAwait(false)).Write;
        var stored = response.Outcomes.Count(outcome => outcome.Stored is not null);
        if (stored == request.AtomicWrites.Count)
        {
            return response;
        }
        var refusal = response.Outcomes.FirstOrDefault(outcome => outcome.Refused is not null)?.Refused
            ?? Failures.Permanent(Reason.Unknown, "the response lacks an outcome");
        if (stored > 0)
        {
            throw operation.GiveUp(new Failure(refusal) { Applied = Applied.Maybe });
        }
        // An earlier attempt that is still in flight would be stored if the journal reached `After`.
        var settles = refusal.Reason is Reason.Fenced or Reason.EpochMoved
            || (refusal.Reason == Reason.Conflict && refusal.Highest >= request.After);
        throw settles ? operation.Refused(refusal) : operation.GiveUp(refusal);
    }

    /// <summary>Reads a journal's highest sequence number, which is 0 if it was never written.</summary>
    public async Task<HighestResponse> HighestAsync(string persistenceId, CancellationToken cancellation = default)
    {
        var request = new Request { Highest = new HighestRequest { PersistenceId = persistenceId } };
        return (await Read("read of", persistenceId, cancellation).PipelineAsync(request).ConfigureAwait(false)).Highest;
    }

    /// <summary>
    /// Deletes events up to and including <paramref name="to"/>, and frees their space if <paramref name="permanent"/> is set. A retry
    /// spares the events that are written or undeleted in the meantime.
    /// </summary>
    public async Task DeleteToAsync(string persistenceId, long to, bool permanent, CancellationToken cancellation = default)
    {
        // Created first, so that both steps share the timeout.
        var operation = Command("deletion in", persistenceId, cancellation);
        var known = await HighestAsync(persistenceId, cancellation).ConfigureAwait(false);
        await operation.PipelineAsync(Deletion(persistenceId, to, permanent, known)).ConfigureAwait(false);
    }

    /// <summary>Deletes events of the journal as it was when <see cref="HighestAsync"/> returned <paramref name="known"/>.</summary>
    public async Task DeleteToAsync(
        string persistenceId, long to, bool permanent, HighestResponse known, CancellationToken cancellation = default)
    {
        var request = Deletion(persistenceId, to, permanent, known);
        await Command("deletion in", persistenceId, cancellation).PipelineAsync(request).ConfigureAwait(false);
    }

    /// <summary>
    /// Reads up to <paramref name="max"/> events in an inclusive range, in pages, from one state of the journal. Fails with
    /// <see cref="Reason.Gone"/> instead of skipping events that are deleted meanwhile.
    /// </summary>
    public IAsyncEnumerable<IReadOnlyList<StoredEvent>> ReplayAsync(
        string persistenceId, long from, long to, long max, CancellationToken cancellation = default)
    {
        ArgumentOutOfRangeException.ThrowIfNegative(max);
        return new Enumeration<IReadOnlyList<StoredEvent>>(token => ReplayPagesAsync(persistenceId, from, to, max, token), cancellation);
    }

    /// <summary>Streams a journal's events in an inclusive range, and waits for those that are not written yet.</summary>
    public IAsyncEnumerable<IReadOnlyList<StoredEvent>> FollowAsync(
        string persistenceId, long from, long to, CancellationToken cancellation = default) =>
        new Enumeration<IReadOnlyList<StoredEvent>>(token => FollowPagesAsync(persistenceId, from, to, token), cancellation);

    /// <summary>Streams a shard's events in commit order, or its persistence ids. A message has only whole atomic writes.</summary>
    public IAsyncEnumerable<FollowShardResponse> FollowShardAsync(FollowShardRequest request, CancellationToken cancellation = default)
    {
        var own = request.Clone();
        return Subscription(own.Tag, () => new FollowShardResumption(own.Clone()), cancellation);
    }

    /// <summary>
    /// Streams the events of all shards. A message has only whole atomic writes. A current stream that had to resume may include newer
    /// events.
    /// </summary>
    public IAsyncEnumerable<SubscribeResponse> SubscribeAsync(SubscribeRequest request, CancellationToken cancellation = default)
    {
        var own = request.Clone();
        return Subscription(own.Tag, () => new SubscribeResumption(own.Clone()), cancellation);
    }

    /// <summary>
    /// Streams the batches of a consumer group's member. It joins again after every retryable failure, without a time limit. Cancelling
    /// or disposing the enumeration leaves the group, and waits up to 3 s for the cluster to process the answers given so far.
    /// </summary>
    public async IAsyncEnumerable<ConsumedBatch> ConsumeAsync(
        ConsumeRequest.Types.Join join, [EnumeratorCancellation] CancellationToken cancellation = default)
    {
        var operation = new Operation(_connections, Timeout, "consumer of group", join.Group, isCommand: false, cancellation)
        {
            OnOverdue = _warn,
        };
        await foreach (var batch in operation.StreamAsync(new Membership(join.Clone(), _warn)).ConfigureAwait(false))
        {
            if (!batch.IsHeartbeat)
            {
                yield return batch;
            }
        }
    }

    /// <summary>Returns a handle for creating, describing or changing a consumer group, which need not exist yet.</summary>
    public GroupHandle Group(string name) => new(_connections, Timeout, name);

    /// <summary>Describes the consumer groups that the caller may see, in the order of their names.</summary>
    public async Task<IReadOnlyList<ConsumerGroup>> ListGroupsAsync(CancellationToken cancellation = default)
    {
        var operation = new Operation(_connections, Timeout, "list of groups", null, isCommand: false, cancellation);
        var list = operation.UnaryAsync(() => operation.Connection.Consumers.ListAsync(new(), operation.Options));
        return (await list.ConfigureAwait(false)).Groups;
    }

    /// <summary>Finds the point just before the first event at or after <paramref name="time"/>.</summary>
    public Task<OffsetAtResponse> OffsetAtAsync(DateTimeOffset time, CancellationToken cancellation = default)
    {
        var request = new OffsetAtRequest { TimeMicros = (time - DateTimeOffset.UnixEpoch).Ticks / TimeSpan.TicksPerMicrosecond };
        var operation = new Operation(_connections, Timeout, "offset for a time", null, isCommand: false, cancellation);
        return operation.RunAsync(() => operation.Connection.Streams.OffsetAtAsync(request, operation.Options).ResponseAsync);
    }

    /// <summary>Converts an offset of a store that events were migrated from, or says why there is no exact result.</summary>
    public Task<ConvertOffsetResponse> ConvertOffsetAsync(OffsetSource source, long offset, CancellationToken cancellation = default)
    {
        var request = new ConvertOffsetRequest { Source = source, SourceOffset = offset };
        var operation = new Operation(_connections, Timeout, "conversion of an offset", null, isCommand: false, cancellation);
        return operation.RunAsync(() => operation.Connection.Sources.ConvertAsync(request, operation.Options).ResponseAsync);
    }

    /// <summary>Reads the status of a member that has data in every shard, and so knows the cluster's ancestors.</summary>
    public Task<StatusResponse> StatusAsync(CancellationToken cancellation = default) =>
        StatusAsync(
            Timeout, status => status.ShardStates.Any(shard => shard.AppliedIndex == 0) ? "the node is starting" : "", cancellation);

    /// <summary>Fails unless a node reports that it is ready within <paramref name="timeout"/>.</summary>
    public Task CheckReadyAsync(TimeSpan timeout, CancellationToken cancellation = default)
    {
        ArgumentOutOfRangeException.ThrowIfLessThanOrEqual(timeout, TimeSpan.Zero);
        ArgumentOutOfRangeException.ThrowIfGreaterThan(timeout, TimeSpan.FromDays(1));
        return StatusAsync(timeout, status => string.Join("; ", status.NotReady), cancellation);
    }

    /// <summary>Closes the connections and fails the calls in progress.</summary>
    public void Dispose() => _connections.Dispose();

    private static Request Deletion(string persistenceId, long to, bool permanent, HighestResponse known)
    {
        var request = new DeleteToRequest { PersistenceId = persistenceId, To = Math.Min(to, known.Highest), Permanent = permanent };
        if (known.HasRevisions)
        {
            request.Revisions = known.Revisions;
        }
        return new Request { DeleteTo = request };
    }

    private async IAsyncEnumerable<IReadOnlyList<StoredEvent>> ReplayPagesAsync(
        string persistenceId, long from, long to, long max, [EnumeratorCancellation] CancellationToken cancellation)
    {
        var operation = Read("read of", persistenceId, cancellation);
        var replay = new ReplayRequest { PersistenceId = persistenceId, From = Math.Max(from, 1), To = to, Max = max };
        if (replay.From > to || max <= 0)
        {
            yield break;
        }
        // Most journals are short, and an RPC would cost more than their events.
        var inline = (await operation.PipelineAsync(new Request { Replay = replay }).ConfigureAwait(false)).Short.Messages;
        foreach (var message in inline)
        {
            yield return ReplayResponse.Parser.ParseFrom(message).Events;
        }
        if (inline.Count == 0)
        {
            await foreach (var message in operation.StreamAsync(new ReplayResumption(replay.Clone())).ConfigureAwait(false))
            {
                yield return message.Events;
            }
        }
    }

    private async IAsyncEnumerable<IReadOnlyList<StoredEvent>> FollowPagesAsync(
        string persistenceId, long from, long to, [EnumeratorCancellation] CancellationToken cancellation)
    {
        var operation = Read("read of", persistenceId, cancellation);
        var request = new FollowRequest { PersistenceId = persistenceId, From = Math.Max(from, 1) };
        if (request.From <= to)
        {
            await foreach (var message in operation.StreamAsync(new FollowResumption(request, to)).ConfigureAwait(false))
            {
                yield return message.Events;
            }
        }
    }

    private Task<StatusResponse> StatusAsync(TimeSpan timeout, Func<StatusResponse, string> objection, CancellationToken cancellation)
    {
        var operation = new Operation(_connections, timeout, "status request", null, isCommand: false, cancellation);
        return operation.RunAsync(async () =>
        {
            var status = await operation.StatusAsync().ConfigureAwait(false);
            return objection(status) is { Length: > 0 } reason ? throw new AttemptException(Failures.Unavailable(reason)) : status;
        });
    }

    private Operation Command(string action, string persistenceId, CancellationToken cancellation)
    {
        Limits.CheckPersistenceId(persistenceId);
        return new Operation(_connections, Timeout, action, persistenceId, isCommand: true, cancellation);
    }

    private Operation Read(string action, string persistenceId, CancellationToken cancellation)
    {
        Limits.CheckPersistenceId(persistenceId);
        return new Operation(_connections, Timeout, action, persistenceId, isCommand: false, cancellation);
    }

    private Enumeration<T> Subscription<T>(string tag, Func<Resumption<T>> start, CancellationToken cancellation)
    {
        if (tag.Length > 0)
        {
            Limits.CheckTag(tag);
        }
        return new(
            token => new Operation(_connections, Timeout, "subscription", null, isCommand: false, token).StreamAsync(start()),
            cancellation);
    }
}

using Cairn.Api.V1;
using Google.Protobuf;
using Grpc.Core;

namespace Cairn.Client;

/// <summary>The progress of a server stream, from which it can be opened again on any node.</summary>
internal abstract class Resumption<T>
{
    public bool IsComplete { get; protected set; }

    /// <summary>How long an open stream may be silent, besides the usual timeout. A node reports progress at least every 10 s.</summary>
    public virtual TimeSpan SilenceMax => TimeSpan.FromSeconds(15);

    public abstract AsyncServerStreamingCall<T> Open(Connection connection, CallOptions options);

    /// <summary>Records a message, and may remove what the caller must not see from it.</summary>
    public abstract void Advance(T message);

    /// <summary>Runs at the end of each attempt, before its call is cancelled. It never fails.</summary>
    public virtual Task CloseAsync() => Task.CompletedTask;
}

/// <summary>A replay, which stays within the journal state of its first message.</summary>
internal sealed class ReplayResumption(ReplayRequest request) : Resumption<ReplayResponse>
{
    private bool _started;

    public override TimeSpan SilenceMax => TimeSpan.Zero;

    public override AsyncServerStreamingCall<ReplayResponse> Open(Connection connection, CallOptions options) =>
        connection.Journal.Replay(request.Clone(), options);

    public override void Advance(ReplayResponse message)
    {
        if (message.State is { } state)
        {
            if (_started && state.Highest < request.To)
            {
                throw new AttemptException(Failures.ShorterHistory);
            }
            if (_started && state.DeletedTo >= request.From)
            {
                throw new AttemptException(Failures.Permanent(Reason.Gone, "events were deleted during the read"));
            }
            _started = true;
            request.From = Math.Max(request.From, state.DeletedTo + 1);
            request.To = Math.Min(request.To, state.Highest);
        }
        if (message.Events.Count > 0)
        {
            request.From = message.Events[^1].Event.SequenceNumber + 1;
            request.Max -= message.Events.Count;
        }
        IsComplete = message.End is not null || request.From > request.To || request.Max == 0;
    }
}

/// <summary>One journal's events up to <c>to</c>, in whole atomic writes.</summary>
internal sealed class FollowResumption(FollowRequest request, long to) : Resumption<FollowResponse>
{
    private readonly PartialWrite<StoredEvent> _partial = new(stored => stored);

    public override AsyncServerStreamingCall<FollowResponse> Open(Connection connection, CallOptions options) =>
        connection.Journal.Follow(request.Clone(), options);

    public override void Advance(FollowResponse message)
    {
        if (message.FollowedTo >= request.From)
        {
            request.From = message.FollowedTo + 1;
            _partial.HoldBack(
                message.Events, message.HasWriteGoesOnAt ? message.WriteGoesOnAt : null, held => request.From = held.Event.SequenceNumber);
            message.Events.RemoveTail(stored => stored.Event.SequenceNumber > to);
        }
        IsComplete = (_partial.First?.Event.SequenceNumber ?? request.From) > to;
    }
}

/// <summary>A shard's events in whole atomic writes, or its new ids. A current stream ends at the state of its first message.</summary>
internal sealed class FollowShardResumption(FollowShardRequest request) : Resumption<FollowShardResponse>
{
    private readonly PartialWrite<ShardEvent> _partial = new(item => item.Event, item => item.PersistenceId);
    private long? _end;

    public override AsyncServerStreamingCall<FollowShardResponse> Open(Connection connection, CallOptions options) =>
        connection.Journal.FollowShard(request.Clone(), options);

    public override void Advance(FollowShardResponse message)
    {
        if (message.HasStateTo && message.StateTo < (_end ??= message.StateTo))
        {
            throw new AttemptException(Failures.ShorterHistory);
        }
        if (message.FollowedTo > request.After)
        {
            request.After = message.FollowedTo;
            _partial.HoldBack(
                message.Events, message.HasWriteGoesOnAt ? message.WriteGoesOnAt : null, held => request.After = held.Event.Position - 1);
            message.Events.RemoveTail(item => item.Event.Position > _end);
            message.Beginnings.RemoveTail(beginning => beginning.Position > _end);
        }
        // A caller that resumes from here must get the held events, and those past the end.
        message.FollowedTo = Math.Min(_partial.First?.Event.Position - 1 ?? request.After, _end ?? long.MaxValue);
        IsComplete = message.End || request.After >= _end;
    }
}

/// <summary>The events of all shards, in whole atomic writes.</summary>
internal sealed class SubscribeResumption(SubscribeRequest request) : Resumption<SubscribeResponse>
{
    private readonly PartialWrite<SubscribedEvent> _partial = new(item => item.Event, item => item.PersistenceId);

    /// <summary>The offset before the held events.</summary>
    private ByteString _delivered = request.Offset;

    public override AsyncServerStreamingCall<SubscribeResponse> Open(Connection connection, CallOptions options) =>
        connection.Streams.Subscribe(request.Clone(), options);

    public override void Advance(SubscribeResponse message)
    {
        request.Offset = message.Offset;
        var continuesAt = message.HasWriteGoesOnAt ? message.WriteGoesOnAt : PartialWrite<SubscribedEvent>.AnyPosition;
        _partial.HoldBack(message.Events, message.WriteContinues ? continuesAt : null, _ => request.Offset = _delivered);
        _delivered = _partial.First is null ? message.Offset : message.Events.LastOrDefault()?.Offset ?? _delivered;
        message.Offset = _delivered;
        IsComplete = request.Current && message.CaughtUp;
    }
}

/// <summary>The streams of a group's member. The cluster keeps the progress, so each one starts with the same request.</summary>
internal sealed class Membership(ConsumeRequest.Types.Join join, Action<string> warn) : Resumption<ConsumedBatch>
{
    private MemberStream? _stream;
    private string _paused = "";

    public override AsyncServerStreamingCall<ConsumedBatch> Open(Connection connection, CallOptions options)
    {
        // Cancellation ends only the waits. Cancelling the call would lose the answers that are on their way.
        var call = connection.Consumers.Consume(options.Headers);
        _stream = new MemberStream(call, join, NotePause, options.CancellationToken);
        return new(_stream, call.ResponseHeadersAsync.WaitAsync(options.CancellationToken), call.GetStatus, call.GetTrailers, call.Dispose);
    }

    public override void Advance(ConsumedBatch message)
    {
    }

    public override Task CloseAsync() => _stream?.LeaveAsync() ?? Task.CompletedTask;

    /// <summary>Every heartbeat repeats the reason, on a new stream too.</summary>
    private void NotePause(string reason)
    {
        if (Interlocked.Exchange(ref _paused, reason) != reason && reason.Length > 0)
        {
            warn($"Cairn consumer of group [{join.Group}] gets no events. {reason}");
        }
    }
}

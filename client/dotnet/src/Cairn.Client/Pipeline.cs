using System.Threading.Channels;
using Cairn.Api.V1;
using Grpc.Core;
using Request = Cairn.Api.V1.PipelineRequest.Types.Request;
using Response = Cairn.Api.V1.PipelineResponse.Types.Response;

namespace Cairn.Client;

/// <summary>
/// One <c>Journal.Pipeline</c> stream, which batches the requests of all callers. Nothing is sent until the node has accepted the stream,
/// so a request that fails earlier was not applied.
/// </summary>
internal sealed class Pipeline
{
    private const int InFlightMax = 8192;
    private const int BatchRequestsMax = 1024;

    /// <summary>A larger request is sent alone.</summary>
    private const int BatchBytesMax = 256 << 10;

    /// <summary>One sweep for timeouts and cancellations costs far less than a timer for each request.</summary>
    private static readonly TimeSpan SweepInterval = TimeSpan.FromMilliseconds(50);

    private readonly AsyncDuplexStreamingCall<PipelineRequest, PipelineResponse> _call;
    private readonly Channel<bool> _wake =
        Channel.CreateBounded<bool>(new BoundedChannelOptions(1) { FullMode = BoundedChannelFullMode.DropWrite });

    private readonly object _gate = new();
    private readonly Queue<Pending> _queued = new();

    /// <summary>A request that has timed out stays here, because the node still counts it.</summary>
    private readonly Dictionary<ulong, Pending> _inFlight = [];

    private ulong _nextId;
    private bool _sweeping;
    private volatile Failure? _closedBy;

    public Pipeline(AsyncDuplexStreamingCall<PipelineRequest, PipelineResponse> call)
    {
        _call = call;
        _ = Task.Run(SendAsync);
        _ = Task.Run(ReceiveAsync);
    }

    public bool IsClosed => _closedBy is not null;

    /// <summary>
    /// As in Nagle's algorithm, a batch that is small beside the requests in flight waits for more, or for the next response or sweep.
    /// Otherwise a busy client sends a message for every few requests, which costs both sides more than the requests do.
    /// </summary>
    private int BatchRequestsMin => Math.Clamp(_inFlight.Count / 4, 1, 256);

    /// <summary>Returns the node's response, or else a response with the failure that ended the wait.</summary>
    public Task<Response> Submit(Operation operation, Request request, int bytes)
    {
        var pending = new Pending(operation, request, bytes);
        bool isDue;
        lock (_gate)
        {
            if (_closedBy is not null)
            {
                return Task.FromResult(new Response { Failure = _closedBy });
            }
            _queued.Enqueue(pending);
            isDue = _queued.Count == BatchRequestsMin;
            if (!_sweeping)
            {
                _sweeping = true;
                _ = Task.Run(SweepAsync);
            }
        }
        if (isDue)
        {
            _wake.Writer.TryWrite(true);
        }
        return pending.Task;
    }

    private async Task SendAsync()
    {
        try
        {
            // The status of a refused stream arrives in its headers, and the receiver reports it.
            if ((await _call.ResponseHeadersAsync.ConfigureAwait(false)).Get("cairn-reason") is not null)
            {
                return;
            }
            while (await _wake.Reader.WaitToReadAsync().ConfigureAwait(false))
            {
                _wake.Reader.TryRead(out _);
                for (var batch = NextBatch(evenIfSmall: true); batch is not null; batch = NextBatch(evenIfSmall: false))
                {
                    await _call.RequestStream.WriteAsync(batch).ConfigureAwait(false);
                }
            }
        }
        catch (Exception error)
        {
            Close(Failures.Of(error));
        }
    }

    private PipelineRequest? NextBatch(bool evenIfSmall)
    {
        var batch = new PipelineRequest();
        var bytes = 0;
        lock (_gate)
        {
            if (!evenIfSmall && _queued.Count < BatchRequestsMin)
            {
                return null;
            }
            while (batch.Requests.Count < BatchRequestsMax && _inFlight.Count < InFlightMax && _queued.TryPeek(out var pending))
            {
                bytes += pending.Bytes;
                if (bytes > BatchBytesMax && batch.Requests.Count > 0)
                {
                    break;
                }
                if (!_queued.Dequeue().Task.IsCompleted)
                {
                    pending.Request.RequestId = _nextId++;
                    pending.Operation.MarkSent();
                    _inFlight.Add(pending.Request.RequestId, pending);
                    batch.Requests.Add(pending.Request);
                }
            }
        }
        return batch.Requests.Count > 0 ? batch : null;
    }

    private async Task ReceiveAsync()
    {
        try
        {
            while (await _call.ResponseStream.MoveNext(CancellationToken.None).ConfigureAwait(false))
            {
                Complete(_call.ResponseStream.Current);
            }
            Close(Failures.EndedEarly);
        }
        catch (Exception error)
        {
            Close(Failures.Of(error));
        }
    }

    private void Complete(PipelineResponse message)
    {
        lock (_gate)
        {
            foreach (var response in message.Responses)
            {
                if (_inFlight.Remove(response.RequestId, out var pending))
                {
                    pending.TrySetResult(response);
                }
            }
            if (_queued.Count > 0)
            {
                _wake.Writer.TryWrite(true);
            }
        }
    }

    private async Task SweepAsync()
    {
        while (true)
        {
            await Task.Delay(SweepInterval).ConfigureAwait(false);
            lock (_gate)
            {
                var waiting = false;
                foreach (var pending in _queued.Concat(_inFlight.Values).Where(pending => !pending.Task.IsCompleted))
                {
                    if (pending.Operation.HasAttemptExpired)
                    {
                        pending.TrySetResult(new Response { Failure = Failures.TimedOut });
                    }
                    waiting = true;
                }
                if (!waiting)
                {
                    _sweeping = false;
                    return;
                }
            }
            _wake.Writer.TryWrite(true);
        }
    }

    private void Close(Failure cause)
    {
        // The cause describes the stream. Unanswered requests may have been applied, whatever it says.
        var failure = cause.Reason is Reason.Unauthenticated or Reason.Denied && cause.Retry == Retry.No
            ? Failures.Permanent(cause.Reason, cause.Message)
            : Failures.Unavailable(cause.Message);
        lock (_gate)
        {
            _closedBy ??= failure;
            foreach (var pending in _inFlight.Values.Concat(_queued))
            {
                pending.TrySetResult(new Response { Failure = failure });
            }
            _inFlight.Clear();
            _queued.Clear();
        }
        _wake.Writer.TryComplete();
        _call.Dispose();
    }

    private sealed class Pending(Operation operation, Request request, int bytes)
        : TaskCompletionSource<Response>(TaskCreationOptions.RunContinuationsAsynchronously)
    {
        public Operation Operation => operation;

        public Request Request => request;

        public int Bytes => bytes;
    }
}

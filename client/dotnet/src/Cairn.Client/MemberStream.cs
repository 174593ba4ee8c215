using System.Threading.Channels;
using Cairn.Api.V1;
using Grpc.Core;

namespace Cairn.Client;

/// <summary>
/// One <c>Consumers.Consume</c> call. It reads ahead, as far as the window allows, so that it notices its end at once and can drop the
/// batches that have gone to other members.
/// </summary>
internal sealed class MemberStream : IAsyncStreamReader<ConsumedBatch>
{
    /// <summary>Three heartbeats.</summary>
    private static readonly TimeSpan SilenceMax = TimeSpan.FromSeconds(15);

    private static readonly TimeSpan LeaveTimeout = TimeSpan.FromSeconds(3);

    private readonly AsyncDuplexStreamingCall<ConsumeRequest, ConsumeResponse> _call;
    private readonly Action<string> _notePause;
    private readonly CancellationToken _attempt;
    private readonly Channel<ConsumeRequest> _requests = Channel.CreateUnbounded<ConsumeRequest>();
    private readonly Channel<ConsumedBatch> _received = Channel.CreateUnbounded<ConsumedBatch>();
    private readonly Task _receiving;
    private volatile bool _joined;
    private volatile bool _leaving;
    private volatile Failure? _endedBy;

    public MemberStream(
        AsyncDuplexStreamingCall<ConsumeRequest, ConsumeResponse> call,
        ConsumeRequest.Types.Join join,
        Action<string> notePause,
        CancellationToken attempt)
    {
        (_call, _notePause, _attempt) = (call, notePause, attempt);
        Send(new() { Join = join });
        _ = Task.Run(SendAsync, CancellationToken.None);
        _receiving = Task.Run(ReceiveAsync, CancellationToken.None);
    }

    public ConsumedBatch Current { get; private set; } = null!;

    public bool IsOpen => !_leaving && _endedBy is null;

    /// <summary>Does nothing unless the stream is open.</summary>
    public void Send(ConsumeRequest request) => _requests.Writer.TryWrite(request);

    public async Task<bool> MoveNext(CancellationToken cancellationToken)
    {
        await _received.Reader.WaitToReadAsync(_attempt).ConfigureAwait(false);
        if (_endedBy is { } failure)
        {
            throw new AttemptException(failure);
        }
        Current = await _received.Reader.ReadAsync(_attempt).ConfigureAwait(false);
        return true;
    }

    /// <summary>Closes the sending side. The node ends the stream once it has processed every answer before that.</summary>
    public async Task LeaveAsync()
    {
        _leaving = true;
        if (_requests.Writer.TryComplete() && _joined)
        {
            await _receiving.WaitAsync(LeaveTimeout).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
        }
    }

    private async Task SendAsync()
    {
        try
        {
            await foreach (var request in _requests.Reader.ReadAllAsync().ConfigureAwait(false))
            {
                await _call.RequestStream.WriteAsync(request).ConfigureAwait(false);
            }
            await _call.RequestStream.CompleteAsync().ConfigureAwait(false);
        }
        catch (Exception)
        {
            // The call has ended, and the receiver gets the reason.
        }
    }

    private async Task ReceiveAsync()
    {
        try
        {
            while (await _call.ResponseStream.MoveNext(CancellationToken.None).WaitAsync(SilenceMax).ConfigureAwait(false))
            {
                _joined = true;
                var batch = new ConsumedBatch(_call.ResponseStream.Current, this);
                if (batch.IsHeartbeat)
                {
                    _notePause(_call.ResponseStream.Current.Paused);
                }
                // Heartbeats must not pile up behind a reader that has paused.
                if (!batch.IsHeartbeat || _received.Reader.Count == 0)
                {
                    _received.Writer.TryWrite(batch);
                }
            }
            _endedBy = Failures.EndedEarly;
        }
        catch (Exception error)
        {
            _endedBy = error is TimeoutException ? Failures.TimedOut : Failures.Of(error);
        }
        _requests.Writer.TryComplete();
        _received.Writer.TryComplete();
        _call.Dispose();
    }
}

using Cairn.Api.V1;
using Grpc.Core;
using Request = Cairn.Api.V1.PipelineRequest.Types.Request;
using Response = Cairn.Api.V1.PipelineResponse.Types.Response;

namespace Cairn.Client;

/// <summary>
/// One call with its retries, backoff and failover. Once an attempt may have been applied, only a success or <see cref="Refused"/>
/// settles the outcome. Any other end is an <see cref="UnknownOutcomeException"/>.
/// </summary>
internal sealed class Operation(
    Connections connections, TimeSpan timeout, string action, string? persistenceId, bool isCommand, CancellationToken cancellation)
{
    private const int PauseMillisMin = 10;
    private const int PauseMillisMax = 400;

    private long _extraMillis;
    private int _pauseMillis = PauseMillisMin;
    private int _timeouts;
    private int _refusals;
    private Connection? _refusedBy;
    private bool _mayBeApplied;
    private (string Address, Failure Failure)? _lastError;

    private long _attemptEndMillis;
    private CancellationTokenSource? _timer;
    private bool _sent;

    /// <summary>When the call began. The steps of one call share it, and so their timeout.</summary>
    public long StartMillis { get; set; } = Environment.TickCount64;

    /// <summary>The connection of the current attempt.</summary>
    public Connection Connection { get; private set; } = null!;

    /// <summary>If set, retries never end. It receives a warning each time that the timeout passes without a success.</summary>
    public Action<string>? OnOverdue { get; init; }

    public bool HasAttemptExpired => Environment.TickCount64 >= _attemptEndMillis || cancellation.IsCancellationRequested;

    /// <summary>The options for an RPC of the current attempt, which is cancelled when the attempt's time is up.</summary>
    public CallOptions Options
    {
        get
        {
            _timer ??= CancellationTokenSource.CreateLinkedTokenSource(cancellation);
            SetTimer();
            return new CallOptions(Connection.Headers(connections.ClusterId), cancellationToken: _timer.Token);
        }
    }

    private long EndMillis => StartMillis + (long)timeout.TotalMilliseconds + _extraMillis;

    private string Subject => persistenceId is null ? $"Cairn {action}" : $"Cairn {action} [{persistenceId}]";

    /// <summary>Records that the request is leaving the process, so that a failure may mean an unknown outcome.</summary>
    public void MarkSent() => _sent = isCommand;

    /// <summary>Restarts the time of the attempt, and adds to it and to the deadline. Repeated calls do not add up.</summary>
    public void Allow(TimeSpan extra)
    {
        _extraMillis = Math.Max(_extraMillis, (long)extra.TotalMilliseconds);
        // A fifth leaves time for other endpoints if this one is silent. It doubles, because the node may be slow and not dead.
        var own = ((long)timeout.TotalMilliseconds / 5) << Math.Min(_timeouts, 3);
        _attemptEndMillis = Math.Min(Environment.TickCount64 + own + (long)extra.TotalMilliseconds, EndMillis);
        SetTimer();
    }

    /// <summary>Runs <paramref name="attempt"/> until it succeeds.</summary>
    public async Task<T> RunAsync<T>(Func<Task<T>> attempt)
    {
        while (true)
        {
            Failure failure;
            Begin();
            try
            {
                await PinAsync().ConfigureAwait(false);
                var result = await attempt().ConfigureAwait(false);
                // A pipeline returns its failures. An exception for each of thousands of requests would slow a failover.
                if (result is not Response { Failure: not null } failed)
                {
                    return result;
                }
                failure = failed.Failure;
            }
            catch (Exception error)
            {
                failure = Failures.Of(error);
            }
            finally
            {
                End();
            }
            await BackOffAsync(failure).ConfigureAwait(false);
        }
    }

    /// <summary>Makes a unary RPC until it succeeds.</summary>
    public Task<T> UnaryAsync<T>(Func<AsyncUnaryCall<T>> send) => RunAsync(async () =>
    {
        using var call = send();
        MarkSent();
        try
        {
            return await call.ConfigureAwait(false);
        }
        catch (RpcException error) when (Failures.ReachedNoHandler(error.Status))
        {
            _sent = false;
            throw;
        }
    });

    /// <summary>Sends a request on a pipeline until its response is not a failure.</summary>
    public Task<Response> PipelineAsync(Request request, int bytes = 0) => RunAsync(() =>
    {
        var inlineRead = request.KindCase is Request.KindOneofCase.Replay or Request.KindOneofCase.Recover;
        // A pipeline sets the id of its request, and may still be encoding that of an earlier attempt.
        var own = _pauseMillis == PauseMillisMin ? request : request.Clone();
        return Connection.PipelineFor(inlineRead, connections.ClusterId).Submit(this, own, bytes);
    });

    /// <summary>Reads a server stream. Each message has the whole timeout, and a retry opens a new stream at the same point.</summary>
    public async IAsyncEnumerable<T> StreamAsync<T>(Resumption<T> resumption)
    {
        while (true)
        {
            Failure failure;
            AsyncServerStreamingCall<T>? call = null;
            Begin();
            try
            {
                while (true)
                {
                    try
                    {
                        if (call is null)
                        {
                            await PinAsync().ConfigureAwait(false);
                            call = resumption.Open(Connection, Options);
                            await call.ResponseHeadersAsync.ConfigureAwait(false);
                        }
                        Allow(resumption.SilenceMax);
                        if (!await call.ResponseStream.MoveNext(CancellationToken.None).ConfigureAwait(false))
                        {
                            throw new AttemptException(Failures.EndedEarly);
                        }
                        _timer?.CancelAfter(Timeout.Infinite);
                        resumption.Advance(call.ResponseStream.Current);
                    }
                    catch (Exception error)
                    {
                        failure = Failures.Of(error);
                        break;
                    }
                    yield return call.ResponseStream.Current;
                    if (resumption.IsComplete)
                    {
                        yield break;
                    }
                    (StartMillis, _pauseMillis, _timeouts, _refusals, _lastError) = (Environment.TickCount64, PauseMillisMin, 0, 0, null);
                }
            }
            finally
            {
                await resumption.CloseAsync().ConfigureAwait(false);
                call?.Dispose();
                End();
            }
            await BackOffAsync(failure).ConfigureAwait(false);
        }
    }

    /// <summary>Asks for the status of a member. Any other node only reports its configuration.</summary>
    public async Task<StatusResponse> StatusAsync()
    {
        using var call = Connection.Cluster.StatusAsync(new StatusRequest(), Options);
        var status = await call.ConfigureAwait(false);
        return status.Nodes.Count > 0 ? status : throw new AttemptException(Failures.Unavailable("the node has not joined a cluster yet"));
    }

    /// <summary>The error for a response that also proves that no earlier attempt was applied.</summary>
    public CairnException Refused(Failure failure)
    {
        (_mayBeApplied, _sent) = (false, false);
        return GiveUp(failure);
    }

    /// <summary>The error for a last attempt that was answered with <paramref name="failure"/>.</summary>
    public CairnException GiveUp(Failure failure, string context = "")
    {
        var cause = $"{context}{failure.Reason}: {failure.Message}";
        return _mayBeApplied || (_sent && failure.Applied != Applied.No)
            ? new UnknownOutcomeException($"{Subject} has an unknown outcome: {cause}", failure)
            : new CairnException($"{Subject} failed: {cause}", failure);
    }

    private void Begin()
    {
        _sent = false;
        if (cancellation.IsCancellationRequested)
        {
            throw _mayBeApplied
                ? GiveUp(Failures.Permanent(Reason.Unknown, "the call was cancelled"))
                : new OperationCanceledException(cancellation);
        }
        if (connections.IsDisposed)
        {
            throw GiveUp(Failures.Permanent(Reason.Unavailable, "the client is closed"));
        }
        Connection = connections.Acquire();
        Allow(TimeSpan.Zero);
    }

    private void End()
    {
        _timer?.Dispose();
        _timer = null;
        Connection.Release();
    }

    private void SetTimer() => _timer?.CancelAfter(TimeSpan.FromMilliseconds(Math.Max(_attemptEndMillis - Environment.TickCount64, 0)));

    private async ValueTask PinAsync()
    {
        if (connections.ClusterId is null)
        {
            connections.Pin(await StatusAsync().ConfigureAwait(false));
        }
    }

    /// <summary>Waits for the next attempt, or throws if there is none.</summary>
    private async Task BackOffAsync(Failure failure)
    {
        _mayBeApplied |= _sent && failure.Applied != Applied.No;
        if (cancellation.IsCancellationRequested)
        {
            return;
        }
        _timeouts += HasAttemptExpired ? 1 : 0;
        if (failure.Reason == Reason.Unauthenticated)
        {
            connections.Reload();
        }
        // Another node can serve an overloaded read, but a command would meet the same leader.
        if (failure.Reason is Reason.NotLeader or Reason.NoLeader or Reason.Unavailable or Reason.Behind or Reason.Unknown
                or Reason.Damaged or Reason.Unauthenticated
            || (failure.Reason == Reason.Overloaded && !isCommand))
        {
            connections.FailOver(Connection);
        }
        if (failure.Retry == Retry.No && !MayDifferElsewhere(failure))
        {
            throw GiveUp(failure);
        }

        var pause = Math.Max(Random.Shared.Next(_pauseMillis / 2, _pauseMillis + 1), (long)failure.RetryAfterMillis);
        _pauseMillis = Math.Min(2 * _pauseMillis, PauseMillisMax);
        var now = Environment.TickCount64;
        // An attempt that the deadline cut short says less than the one before it.
        var last = now >= EndMillis && _lastError is { } earlier ? earlier : (Address: Connection.Address, Failure: failure);
        _lastError = last;
        if (now + pause >= EndMillis)
        {
            var context = $"after {now - StartMillis} ms; last error from {last.Address}: ";
            if (OnOverdue is null)
            {
                throw GiveUp(last.Failure, $"gave up {context}");
            }
            OnOverdue($"{Subject} is still retrying {context}{last.Failure.Reason}: {last.Failure.Message}");
            StartMillis = now + pause;
        }
        await Task.Delay(TimeSpan.FromMilliseconds(pause), cancellation).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
    }

    /// <summary>
    /// Another node may have an intact copy, or accept the credentials during a rolling change. Behind a single address there may be
    /// three nodes. The one further connection gives reloaded credentials a try.
    /// </summary>
    private bool MayDifferElsewhere(Failure failure)
    {
        _refusals += Connection == _refusedBy ? 0 : 1;
        _refusedBy = Connection;
        return failure.Reason is Reason.Damaged or Reason.Unauthenticated && _refusals <= Math.Max(connections.EndpointCount, 3);
    }
}

using Cairn.Client;

namespace Akka.Persistence.Cairn;

/// <summary>
/// Runs the calls for one persistence id in the order of their arrival, one at a time. When one gives up on the cluster, those behind it
/// fail too, or their timeouts would add up.
/// </summary>
internal sealed class KeyedLock
{
    /// <summary>Has the ids that are locked. Most have no one waiting.</summary>
    private readonly Dictionary<string, Queue<TaskCompletionSource>?> _waiting = [];

    public async Task<T> RunAsync<T>(string persistenceId, Func<Task<T>> call)
    {
        await EnterAsync(persistenceId).ConfigureAwait(false);
        Wire.Failure? outage = null;
        try
        {
            return await call().ConfigureAwait(false);
        }
        catch (CairnException error) when (error.Failure.Retry == Wire.Retry.Yes)
        {
            outage = error.Failure;
            throw;
        }
        finally
        {
            Exit(persistenceId, outage);
        }
    }

    public Task RunAsync(string persistenceId, Func<Task> call) => RunAsync(persistenceId, async () =>
    {
        await call().ConfigureAwait(false);
        return Done.Instance;
    });

    private Task EnterAsync(string persistenceId)
    {
        lock (_waiting)
        {
            if (_waiting.TryAdd(persistenceId, null))
            {
                return Task.CompletedTask;
            }
            var waiter = new TaskCompletionSource(TaskCreationOptions.RunContinuationsAsynchronously);
            (_waiting[persistenceId] ??= new()).Enqueue(waiter);
            return waiter.Task;
        }
    }

    private void Exit(string persistenceId, Wire.Failure? outage)
    {
        lock (_waiting)
        {
            _waiting.Remove(persistenceId, out var queue);
            while (queue is not null && queue.TryDequeue(out var next))
            {
                if (outage is null)
                {
                    _waiting.Add(persistenceId, queue);
                    next.SetResult();
                    return;
                }
                next.SetException(new CairnException(
                    $"Cairn call for [{persistenceId}] was not sent, because the one before it gave up: {outage.Message}", outage));
            }
        }
    }
}

namespace Akka.Persistence.Cairn;

/// <summary>Runs the calls for one persistence id in the order of their arrival, one at a time.</summary>
internal sealed class KeyedLock
{
    /// <summary>Has the ids that are locked. Most have no one waiting.</summary>
    private readonly Dictionary<string, Queue<TaskCompletionSource<Turn>>?> _waiting = [];

    public ValueTask<Turn> EnterAsync(string persistenceId)
    {
        lock (_waiting)
        {
            if (_waiting.TryAdd(persistenceId, null))
            {
                return new(new Turn(this, persistenceId));
            }
            var waiter = new TaskCompletionSource<Turn>(TaskCreationOptions.RunContinuationsAsynchronously);
            (_waiting[persistenceId] ??= new()).Enqueue(waiter);
            return new(waiter.Task);
        }
    }

    private void Exit(string persistenceId)
    {
        lock (_waiting)
        {
            if (_waiting.Remove(persistenceId, out var queue) && queue is not null && queue.TryDequeue(out var next))
            {
                _waiting.Add(persistenceId, queue);
                next.SetResult(new Turn(this, persistenceId));
            }
        }
    }

    public readonly struct Turn(KeyedLock owner, string persistenceId) : IDisposable
    {
        public void Dispose() => owner.Exit(persistenceId);
    }
}

using System.Collections.Concurrent;
using Akka.Streams;

namespace Akka.Persistence.Cairn.Query;

/// <summary>The members of consumer groups in one actor system. They must leave before its clients close or its process ends.</summary>
internal sealed class RunningMembers
{
    private readonly ConcurrentDictionary<Member, Task> _running = new();

    /// <summary>Every member's source passes through it.</summary>
    public SharedKillSwitch Switch { get; } = KillSwitches.Shared("cairn-groups");

    /// <summary>Dispose the result when the member has left.</summary>
    public IDisposable Add()
    {
        var member = new Member(this);
        _running[member] = member.Task;
        return member;
    }

    /// <summary>Completes every source, and waits until its member has left.</summary>
    public async Task<Done> StopAsync()
    {
        Switch.Shutdown();
        await Task.WhenAll(_running.Values).ConfigureAwait(false);
        return Done.Instance;
    }

    private sealed class Member(RunningMembers members)
        : TaskCompletionSource(TaskCreationOptions.RunContinuationsAsynchronously), IDisposable
    {
        public void Dispose()
        {
            members._running.TryRemove(this, out _);
            TrySetResult();
        }
    }
}

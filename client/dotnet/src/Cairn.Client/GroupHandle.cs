using System.Security.Cryptography;
using Cairn.Api.V1;
using Grpc.Core;

namespace Cairn.Client;

/// <summary>
/// Administers one consumer group, and is thread-safe. Every call but <see cref="DescribeAsync"/> needs the role <c>admin</c>, and fails
/// with an <see cref="UnknownOutcomeException"/> if it may have been applied. Every call but <see cref="CreateAsync"/> fails with
/// <see cref="Reason.NotFound"/> if the group does not exist.
/// </summary>
public sealed class GroupHandle
{
    private readonly Connections _connections;
    private readonly TimeSpan _timeout;

    internal GroupHandle(Connections connections, TimeSpan timeout, string name)
    {
        // The node would take an empty name for all groups.
        ArgumentException.ThrowIfNullOrEmpty(name);
        (_connections, _timeout, Name) = (connections, timeout, name);
    }

    /// <summary>The group's name.</summary>
    public string Name { get; }

    /// <summary>
    /// Creates the group. Returns false if it exists with the same settings, possibly from an earlier attempt of this call, and then keeps
    /// its progress. Fails with <see cref="Reason.Conflict"/> if it has other settings.
    /// </summary>
    /// <param name="settings">The filter, which cannot be changed later, and the limits. By default, the group has all events.</param>
    /// <param name="start">By default, the beginning.</param>
    /// <param name="cancellation">Ends the call.</param>
    public async Task<bool> CreateAsync(GroupSettings? settings = null, GroupStart? start = null, CancellationToken cancellation = default)
    {
        var request = new CreateGroupRequest { Group = Name, Settings = settings?.Clone() ?? new(), Start = start?.Clone(), ChangeId = NewChangeId() };
        var creation = ChangeAsync("creation of", (groups, options) => groups.CreateAsync(request, options), cancellation);
        return (await creation.ConfigureAwait(false)).Created;
    }

    /// <summary>Returns the group's settings, state, members, lag and parked ids. A group that the caller may not see is absent.</summary>
    public async Task<ConsumerGroup> DescribeAsync(CancellationToken cancellation = default)
    {
        var operation = new Operation(_connections, _timeout, "description of group", Name, isCommand: false, cancellation);
        var list = operation.UnaryAsync(() => operation.Connection.Consumers.ListAsync(new() { Group = Name }, operation.Options));
        return (await list.ConfigureAwait(false)).Groups.Single();
    }

    /// <summary>Moves the group forward or back, and releases its parked ids. Its members join again by themselves.</summary>
    public Task SeekAsync(GroupStart to, CancellationToken cancellation = default)
    {
        ArgumentNullException.ThrowIfNull(to);
        var request = new SeekGroupRequest { Group = Name, To = to.Clone(), ChangeId = NewChangeId() };
        return ChangeAsync("seek of", (groups, options) => groups.SeekAsync(request, options), cancellation);
    }

    /// <summary>
    /// Delivers the waiting events of a parked id again. Returns false if it is not parked, possibly because an earlier attempt of this
    /// call has released it.
    /// </summary>
    public async Task<bool> RetryAsync(string persistenceId, CancellationToken cancellation = default) =>
        await ReleaseAsync(Checked(persistenceId), cancellation).ConfigureAwait(false) > 0;

    /// <summary>Delivers the waiting events of every parked id again. Returns how many ids the last attempt has released.</summary>
    public Task<int> RetryAllAsync(CancellationToken cancellation = default) => ReleaseAsync("", cancellation);

    /// <summary>
    /// Drops the event at which an id is parked or failing, and delivers its later ones. The event stays in its journal. Fails with
    /// <see cref="Reason.NotFound"/> if the id does not wait at this event, so a repeated call drops no second one.
    /// </summary>
    public Task SkipAsync(string persistenceId, long sequenceNumber, CancellationToken cancellation = default)
    {
        var request = new SkipEventRequest { Group = Name, PersistenceId = Checked(persistenceId), SequenceNumber = sequenceNumber };
        return ChangeAsync("skip in", (groups, options) => groups.SkipAsync(request, options), cancellation);
    }

    /// <summary>
    /// Delivers one id's events again, starting with the atomic write that has the event <paramref name="from"/>. The members join again
    /// by themselves.
    /// </summary>
    public Task RedeliverAsync(string persistenceId, long from, CancellationToken cancellation = default)
    {
        var request = new RedeliverRequest { Group = Name, PersistenceId = Checked(persistenceId), From = from, ChangeId = NewChangeId() };
        return ChangeAsync("redelivery in", (groups, options) => groups.RedeliverAsync(request, options), cancellation);
    }

    /// <summary>
    /// Stops the delivery of further batches. The members stay connected, and can answer those that they have. Fails with
    /// <see cref="Reason.Unsafe"/> until the upgrade to release 0.4.0 is finished.
    /// </summary>
    public Task PauseAsync(CancellationToken cancellation = default) => SetPausedAsync("pause of", paused: true, cancellation);

    /// <summary>Ends a pause, whether an operator or a restore began it.</summary>
    public Task ResumeAsync(CancellationToken cancellation = default) => SetPausedAsync("resumption of", paused: false, cancellation);

    /// <summary>Deletes the group with its progress. Its members fail with <see cref="Reason.NotFound"/>. No event is deleted.</summary>
    public async Task DeleteAsync(CancellationToken cancellation = default)
    {
        var request = new DeleteGroupRequest { Group = Name, ChangeId = NewChangeId() };
        try
        {
            await ChangeAsync("deletion of", (groups, options) => groups.DeleteAsync(request, options), cancellation).ConfigureAwait(false);
        }
        catch (UnknownOutcomeException error) when (error.Failure.Reason == Reason.NotFound)
        {
            // The group is gone, presumably by the attempt whose response was lost.
        }
    }

    /// <summary>Lets the group ignore an attempt that arrives after its retry.</summary>
    private static ulong NewChangeId() => BitConverter.ToUInt64(RandomNumberGenerator.GetBytes(sizeof(ulong)));

    private static string Checked(string persistenceId)
    {
        // A retry would take an empty id for all ids.
        ArgumentException.ThrowIfNullOrEmpty(persistenceId);
        Limits.CheckPersistenceId(persistenceId);
        return persistenceId;
    }

    private async Task<int> ReleaseAsync(string persistenceId, CancellationToken cancellation)
    {
        var request = new RetryParkedRequest { Group = Name, PersistenceId = persistenceId };
        var retry = ChangeAsync("retry in", (groups, options) => groups.RetryAsync(request, options), cancellation);
        return (int)(await retry.ConfigureAwait(false)).Released;
    }

    private Task<GroupChanged> SetPausedAsync(string action, bool paused, CancellationToken cancellation)
    {
        var request = new SetPausedRequest { Group = Name, Paused = paused, ChangeId = NewChangeId() };
        return ChangeAsync(action, (groups, options) => groups.SetPausedAsync(request, options), cancellation);
    }

    private Task<T> ChangeAsync<T>(
        string action, Func<Consumers.ConsumersClient, CallOptions, AsyncUnaryCall<T>> send, CancellationToken cancellation)
    {
        var operation = new Operation(_connections, _timeout, $"{action} group", Name, isCommand: true, cancellation);
        return operation.UnaryAsync(() => send(operation.Connection.Consumers, operation.Options));
    }
}

using System.Runtime.CompilerServices;
using Akka.Persistence.Snapshot;
using Cairn.Client;

namespace Akka.Persistence.Cairn.Snapshot;

/// <summary>The snapshot store plugin, <c>akka.persistence.snapshot-store.cairn</c>.</summary>
public sealed class CairnSnapshotStore : SnapshotStore
{
    private readonly CairnClient _client;
    private readonly Payloads _payloads;
    private readonly ConditionalWeakTable<SnapshotMetadata, object?> _failedSaves = [];

    /// <summary>Of two saves at one sequence number, the later one must win.</summary>
    private readonly KeyedLock _order = new();

    /// <summary>Called by Akka.NET, which names the actor after the plugin's id.</summary>
    public CairnSnapshotStore()
    {
        (_client, _payloads, _) = StoreSettings.OfSnapshotStore(Context.System, Self.Path.Name);
    }

    /// <inheritdoc/>
    protected override bool ReceivePluginInternal(object message)
    {
        if (message is SaveSnapshotFailure failure)
        {
            _failedSaves.AddOrUpdate(failure.Metadata, null);
        }
        return false;
    }

    /// <inheritdoc/>
    protected override Task<SelectedSnapshot?> LoadAsync(
        string persistenceId, SnapshotSelectionCriteria criteria, CancellationToken cancellationToken) =>
        _order.RunAsync(persistenceId, async () =>
        {
            var selection = SnapshotTimes.ToWire(criteria);
            while (selection.SequenceNumberMin <= selection.SequenceNumberMax
                && await _client.LoadSnapshotAsync(persistenceId, selection, cancellationToken).ConfigureAwait(false) is { } found)
            {
                if (SnapshotTimes.Match(criteria, found.Info))
                {
                    return Deserialize(found);
                }
                selection = new Wire.SnapshotCriteria(selection) { SequenceNumberMax = found.Info.SequenceNumber - 1 };
            }
            return null;
        });

    /// <inheritdoc/>
    protected override async Task SaveAsync(SnapshotMetadata metadata, object snapshot, CancellationToken cancellationToken)
    {
        // Before the first await, because an actor's state may be mutable.
        var (serializerId, manifest, data) = _payloads.Serialize(snapshot);
        data = ReferenceEquals(data, snapshot) ? [.. data] : data;
        var header = new Wire.SnapshotHeader
        {
            PersistenceId = metadata.PersistenceId,
            SequenceNumber = metadata.SequenceNr,
            Timestamp = SnapshotTimes.Millis(metadata.Timestamp),
            Metadata = SnapshotTimes.Metadata(metadata.Timestamp),
            SerializerId = serializerId,
            Manifest = manifest,
        };
        await _order.RunAsync(metadata.PersistenceId, () => _client.SaveSnapshotAsync(header, data, cancellationToken))
            .ConfigureAwait(false);
    }

    /// <inheritdoc/>
    protected override Task DeleteAsync(SnapshotMetadata metadata, CancellationToken cancellationToken)
    {
        // Akka.NET deletes the remains of a failed save. Saves are atomic here, so that could only hit an earlier, good snapshot.
        if (_failedSaves.Remove(metadata))
        {
            return Task.CompletedTask;
        }
        var newest = metadata.Timestamp == DateTime.MinValue ? DateTime.MaxValue : metadata.Timestamp;
        var criteria = new SnapshotSelectionCriteria(metadata.SequenceNr, newest, metadata.SequenceNr);
        return DeleteAsync(metadata.PersistenceId, criteria, cancellationToken);
    }

    /// <inheritdoc/>
    protected override Task DeleteAsync(string persistenceId, SnapshotSelectionCriteria criteria, CancellationToken cancellationToken)
    {
        var selection = SnapshotTimes.ToWire(criteria);
        Func<Wire.SnapshotInfo, bool>? filter = SnapshotTimes.AreBounded(criteria) ? info => SnapshotTimes.Match(criteria, info) : null;
        // An upper bound such as `LastSequenceNr - 100` can be negative, and must match nothing.
        return selection.SequenceNumberMin > selection.SequenceNumberMax
            ? Task.CompletedTask
            : _order.RunAsync(persistenceId, () => _client.DeleteSnapshotsAsync(persistenceId, selection, filter, cancellationToken));
    }

    private SelectedSnapshot Deserialize(StoredSnapshot stored)
    {
        var info = stored.Info;
        try
        {
            return new SelectedSnapshot(
                new SnapshotMetadata(info.PersistenceId, info.SequenceNumber, SnapshotTimes.Of(info)),
                _payloads.Deserialize(info.SerializerId, info.Manifest, stored.Data));
        }
        catch (Exception error)
        {
            throw Payloads.Unreadable($"snapshot {info.SequenceNumber} of [{info.PersistenceId}]", error);
        }
    }
}

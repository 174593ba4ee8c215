using Cairn.Api.V1;
using Google.Protobuf;
using Grpc.Core;
using Request = Cairn.Api.V1.PipelineRequest.Types.Request;

namespace Cairn.Client;

/// <summary>A snapshot's description and its bytes.</summary>
public sealed record StoredSnapshot(SnapshotInfo Info, byte[] Data);

public sealed partial class CairnClient
{
    private const int ChunkBytes = 512 << 10;

    /// <summary>The slowest transfer that does not time out.</summary>
    private const double BytesPerSecondMin = 2 << 20;

    /// <summary>Saves a snapshot atomically, replacing any at the same sequence number.</summary>
    public async Task SaveSnapshotAsync(SnapshotHeader header, ReadOnlyMemory<byte> data, CancellationToken cancellation = default)
    {
        Limits.AtMost(data.Length, Limits.SnapshotBytesMax, "bytes in a snapshot");
        var operation = Command("snapshot save of", header.PersistenceId, cancellation);
        await operation.RunAsync(async () =>
        {
            operation.Allow(TimeSpan.FromSeconds(data.Length / BytesPerSecondMin));
            using var call = operation.Connection.Streams.SaveSnapshot(operation.Options);
            // A write that fails does not have the node's reason. The response does.
            await UploadAsync(operation, call.RequestStream, header, data).ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
            return await call.ConfigureAwait(false);
        }).ConfigureAwait(false);
    }

    /// <summary>Loads the matching snapshot with the highest sequence number. Returns null if none matches.</summary>
    public async Task<StoredSnapshot?> LoadSnapshotAsync(
        string persistenceId, SnapshotCriteria criteria, CancellationToken cancellation = default)
    {
        var operation = Read("snapshot load of", persistenceId, cancellation);
        // Without a writer and without events, an inline recovery only loads a small snapshot, and saves an RPC.
        var recover = new RecoverRequest { PersistenceId = persistenceId, Criteria = criteria, To = long.MaxValue };
        var inline = (await operation.PipelineAsync(new Request { Recover = recover }).ConfigureAwait(false)).Short.Messages;
        if (inline.Count > 0)
        {
            var small = new Download();
            foreach (var message in inline.Select(bytes => RecoverResponse.Parser.ParseFrom(bytes)))
            {
                small.Add(message.Snapshot, message.SnapshotData);
            }
            return small.Finish();
        }
        return await operation.RunAsync(async () =>
        {
            var large = new Download();
            var request = new LoadRequest { PersistenceId = persistenceId, Criteria = criteria };
            using var call = operation.Connection.Snapshots.Load(request, operation.Options);
            await foreach (var message in call.ResponseStream.ReadAllAsync(CancellationToken.None).ConfigureAwait(false))
            {
                if (message.Snapshot is { } info)
                {
                    operation.Allow(TimeSpan.FromSeconds(info.BytesTotal / BytesPerSecondMin));
                }
                large.Add(message.Snapshot, message.Data);
            }
            return large.Finish();
        }).ConfigureAwait(false);
    }

    /// <summary>Deletes the snapshots that match the criteria and the filter. Those that are saved in the meantime are spared.</summary>
    public async Task DeleteSnapshotsAsync(
        string persistenceId, SnapshotCriteria criteria, Func<SnapshotInfo, bool>? filter = null, CancellationToken cancellation = default)
    {
        var start = Environment.TickCount64;
        var saves = (await HighestAsync(persistenceId, cancellation).ConfigureAwait(false)).Saves;
        var selections = filter is null
            ? [criteria]
            : (await ListSnapshotsAsync(persistenceId, criteria, start, cancellation).ConfigureAwait(false)).Where(filter).Select(
                info =>
                    new SnapshotCriteria(criteria) { SequenceNumberMin = info.SequenceNumber, SequenceNumberMax = info.SequenceNumber });
        await Task.WhenAll(selections.Select(selection =>
        {
            var request = new DeleteSnapshotsRequest { PersistenceId = persistenceId, Criteria = selection, SavesRead = saves };
            var operation = Command("snapshot deletion of", persistenceId, cancellation);
            operation.StartMillis = start;
            return operation.PipelineAsync(new Request { DeleteSnapshots = request });
        })).ConfigureAwait(false);
    }

    private static async Task UploadAsync(
        Operation operation, IClientStreamWriter<SaveSnapshotRequest> stream, SnapshotHeader header, ReadOnlyMemory<byte> rest)
    {
        // This write completes only once there is a connection, so a save to an unreachable cluster is known to have failed.
        await stream.WriteAsync(new SaveSnapshotRequest { Header = header }).ConfigureAwait(false);
        for (; rest.Length > ChunkBytes; rest = rest[ChunkBytes..])
        {
            await stream.WriteAsync(new SaveSnapshotRequest { Data = UnsafeByteOperations.UnsafeWrap(rest[..ChunkBytes]) })
                .ConfigureAwait(false);
        }
        operation.MarkSent();
        await stream.WriteAsync(new SaveSnapshotRequest { Data = UnsafeByteOperations.UnsafeWrap(rest), Last = true }).ConfigureAwait(
            false);
        await stream.CompleteAsync().ConfigureAwait(false);
    }

    private async Task<List<SnapshotInfo>> ListSnapshotsAsync(
        string persistenceId, SnapshotCriteria criteria, long startMillis, CancellationToken cancellation)
    {
        var found = new List<SnapshotInfo>();
        var request = new ListSnapshotsRequest { PersistenceId = persistenceId, Criteria = criteria.Clone(), InPages = true };
        while (true)
        {
            var operation = Read("snapshot list of", persistenceId, cancellation);
            operation.StartMillis = startMillis;
            var page = await operation.RunAsync(() => operation.Connection.Snapshots.ListAsync(request, operation.Options).ResponseAsync)
                .ConfigureAwait(false);
            found.AddRange(page.Snapshots);
            if (!page.More)
            {
                return found;
            }
            request.Criteria.SequenceNumberMin = found[^1].SequenceNumber + 1;
        }
    }

    private sealed class Download
    {
        private StoredSnapshot? _snapshot;
        private int _length;

        public void Add(SnapshotInfo? info, ByteString data)
        {
            _snapshot ??= info is null ? null : new StoredSnapshot(info, new byte[info.BytesTotal]);
            data.CopyTo(_snapshot?.Data ?? [], _length);
            _length += data.Length;
        }

        public StoredSnapshot? Finish() =>
            _length == (_snapshot?.Data.Length ?? 0) ? _snapshot : throw new AttemptException(Failures.EndedEarly);
    }
}

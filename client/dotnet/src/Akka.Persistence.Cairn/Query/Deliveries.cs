using System.Runtime.CompilerServices;
using Akka.Persistence.Query;
using Cairn.Client;
using Google.Protobuf;

namespace Akka.Persistence.Cairn.Query;

/// <summary>The stored events and ids that each query returns, in pages.</summary>
internal sealed class Deliveries(QuerySettings settings)
{
    private const int ReadsInFlightMax = 64;

    private readonly CairnClient _client = settings.Client;

    /// <summary>Never changes, because a client stays with one cluster.</summary>
    private Lineage? _lineage;

    public async IAsyncEnumerable<IEnumerable<Delivery>> ByIdAsync(
        string persistenceId, long from, long to, bool current, [EnumeratorCancellation] CancellationToken cancellation = default)
    {
        var lineage = await LineageAsync(cancellation).ConfigureAwait(false);
        var pages = current
            ? _client.ReplayAsync(persistenceId, from, to, long.MaxValue, cancellation)
            : _client.FollowAsync(persistenceId, from, to, cancellation);
        await foreach (var page in pages.ConfigureAwait(false))
        {
            yield return page.Select(stored => new Delivery(persistenceId, stored, lineage));
        }
    }

    /// <summary>An empty tag selects all events.</summary>
    public IAsyncEnumerable<IEnumerable<Delivery>> AcrossIdsAsync(string tag, Offset? offset, bool current) =>
        settings.OffsetType == OffsetType.Sequence ? InOrderAsync(tag, offset, current) : AcrossShardsAsync(tag, offset, current);

    public async Task<Offset> OffsetAtAsync(DateTimeOffset time, CancellationToken cancellation)
    {
        var lineage = settings.OffsetType == OffsetType.Sequence ? await OneShardAsync(cancellation).ConfigureAwait(false) : null;
        var found = await _client.OffsetAtAsync(time, cancellation).ConfigureAwait(false);
        return lineage is null ? new CairnOffset(found.Offset) : lineage.OffsetAt(found.Positions[0]);
    }

    public async IAsyncEnumerable<IReadOnlyList<int>> ShardsAsync([EnumeratorCancellation] CancellationToken cancellation)
    {
        yield return [.. Enumerable.Range(0, (await LineageAsync(cancellation).ConfigureAwait(false)).Shards)];
    }

    public async IAsyncEnumerable<IReadOnlyList<string>> IdsAsync(
        int shard, bool current, [EnumeratorCancellation] CancellationToken cancellation)
    {
        var request = new Wire.FollowShardRequest { Shard = (uint)shard, Beginnings = true, Current = current };
        await foreach (var message in _client.FollowShardAsync(request, cancellation).ConfigureAwait(false))
        {
            foreach (var ids in message.Beginnings.Select(beginning => beginning.PersistenceId).Chunk(ReadsInFlightMax))
            {
                var isState = await Task.WhenAll(ids.Select(id => IsDurableStateAsync(id, cancellation))).ConfigureAwait(false);
                yield return [.. ids.Where((_, index) => !isState[index])];
            }
        }
    }

    private async ValueTask<Lineage> LineageAsync(CancellationToken cancellation) =>
        _lineage ??= new Lineage(await _client.StatusAsync(cancellation).ConfigureAwait(false));

    private async ValueTask<Lineage> OneShardAsync(CancellationToken cancellation)
    {
        var lineage = await LineageAsync(cancellation).ConfigureAwait(false);
        return lineage.Shards == 1
            ? lineage
            : throw new NotSupportedException(
                $"The cluster has {lineage.Shards} shards, so its events have no single order for Sequence offsets. Use a cluster of one "
                + "shard, or set offset-type = opaque in the read journal's section");
    }

    /// <summary>Only its events tell what a journal holds. A durable state always has one.</summary>
    private async Task<bool> IsDurableStateAsync(string persistenceId, CancellationToken cancellation)
    {
        try
        {
            await foreach (var page in _client.ReplayAsync(persistenceId, 1, long.MaxValue, 1, cancellation).ConfigureAwait(false))
            {
                if (page.Count > 0)
                {
                    return Payloads.IsDurableState(page[0].Event);
                }
            }
            return false;
        }
        catch (CairnException error) when (error.Failure.Reason == Wire.Reason.Gone)
        {
            return await IsDurableStateAsync(persistenceId, cancellation).ConfigureAwait(false);
        }
    }

    private async IAsyncEnumerable<IEnumerable<Delivery>> InOrderAsync(
        string tag, Offset? offset, bool current, [EnumeratorCancellation] CancellationToken cancellation = default)
    {
        var lineage = await OneShardAsync(cancellation).ConfigureAwait(false);
        var after = offset switch
        {
            FromEnd fromEnd => await PositionBeforeLastAsync(fromEnd.Count, tag, cancellation).ConfigureAwait(false),
            Sequence old when Lineage.IsForeign(old) => (await ConvertAsync(old, cancellation).ConfigureAwait(false)).Positions[0],
            _ => lineage.PositionOf(offset),
        };
        var request = new Wire.FollowShardRequest { After = after, Tag = tag, Current = current };
        await foreach (var message in WithOffsetErrorsAsync(_client.FollowShardAsync(request, cancellation)).ConfigureAwait(false))
        {
            yield return message.Events.Select(item => new Delivery(item.PersistenceId, item.Event, lineage));
        }
    }

    /// <summary>The migration has stored the other plugin's offsets in the cluster.</summary>
    private async Task<Wire.ConvertedOffset> ConvertAsync(Sequence old, CancellationToken cancellation)
    {
        var source = new Wire.OffsetSource { Name = settings.OffsetSource ?? "", Kind = Wire.OffsetSource.Types.Kind.EventNumbers };
        var response = await _client.ConvertOffsetAsync(source, old.Value, cancellation).ConfigureAwait(false);
        if (response.Exact is { } exact)
        {
            return exact;
        }
        var remedy = response.Refused.Cause == Wire.UnconvertedOffset.Types.Cause.Ambiguous
            ? "Set offset-source in the read journal's section"
            : $"Queries use the same conversion as `cairn migrate offsets --offset {old.Value}`";
        throw new InvalidOffsetException($"This offset is from another plugin, and {response.Refused.Message}. {remedy}");
    }

    /// <summary>A shard can only be read forward, so this reads windows of doubling size back from its end.</summary>
    private async Task<long> PositionBeforeLastAsync(int count, string tag, CancellationToken cancellation)
    {
        // One node's view may be behind, so the first window has no upper bound.
        var start = (await _client.StatusAsync(cancellation).ConfigureAwait(false)).ShardStates[0].Position;
        for (long window = count, end = long.MaxValue; end > 0; end = start, window *= 2)
        {
            start = Math.Max(start - window, 0);
            var newest = new Queue<long>();
            var request = new Wire.FollowShardRequest { After = start, Tag = tag, Current = true };
            await foreach (var message in _client.FollowShardAsync(request, cancellation).ConfigureAwait(false))
            {
                foreach (var item in message.Events.Where(item => item.Event.Position <= end && !Payloads.IsDurableState(item.Event.Event)))
                {
                    newest.Enqueue(item.Event.Position);
                    if (newest.Count > count)
                    {
                        newest.Dequeue();
                    }
                }
                // A write that spans the bound is held back until its last event arrives.
                if (message.FollowedTo >= end && !message.HasWriteGoesOnAt)
                {
                    break;
                }
            }
            count -= newest.Count;
            if (count == 0)
            {
                return newest.Peek() - 1;
            }
        }
        return 0;
    }

    private async IAsyncEnumerable<IEnumerable<Delivery>> AcrossShardsAsync(
        string tag, Offset? offset, bool current, [EnumeratorCancellation] CancellationToken cancellation = default)
    {
        var previous = offset switch
        {
            null or NoOffset or Sequence { Value: 0 } => new CairnOffset(ByteString.Empty),
            CairnOffset ours => ours,
            Sequence old when Lineage.IsForeign(old) =>
                new CairnOffset((await ConvertAsync(old, cancellation).ConfigureAwait(false)).Offset),
            _ => throw new InvalidOffsetException(
                $"[{offset}] is not an offset of this query. With offset-type = opaque, use a CairnOffset that it emitted, or NoOffset"),
        };
        var request = new Wire.SubscribeRequest { Offset = previous.Bytes, Tag = tag, Current = current };
        await foreach (var message in WithOffsetErrorsAsync(_client.SubscribeAsync(request, cancellation)).ConfigureAwait(false))
        {
            yield return message.Events
                .Select(item => new Delivery(item.PersistenceId, item.Event, previous, previous = new CairnOffset(item.Offset)))
                .ToList();
        }
    }

    /// <summary>An application may retry a <see cref="CairnException"/>. An offset that is ahead would then skip events.</summary>
    private static async IAsyncEnumerable<T> WithOffsetErrorsAsync<T>(IAsyncEnumerable<T> stream)
    {
        var messages = stream.GetAsyncEnumerator();
        await using (messages.ConfigureAwait(false))
        {
            while (await NextAsync().ConfigureAwait(false))
            {
                yield return messages.Current;
            }
        }

        async ValueTask<bool> NextAsync()
        {
            try
            {
                return await messages.MoveNextAsync().ConfigureAwait(false);
            }
            catch (CairnException error) when (error.Failure.Reason == Wire.Reason.Invalid)
            {
                throw error.Failure.Rewind is { } rewind
                    ? new InvalidOffsetException(error.Failure.Message, new CairnOffset(rewind.Offset))
                    : new InvalidOffsetException($"{error.Failure.Message}. Check the endpoints, or rebuild the projection from NoOffset");
            }
        }
    }
}

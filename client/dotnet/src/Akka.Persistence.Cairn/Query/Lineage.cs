using System.IO.Hashing;
using System.Text;
using Akka.Persistence.Query;

namespace Akka.Persistence.Cairn.Query;

/// <summary>
/// A cluster and those that it was restored from, which give a <see cref="Sequence"/> its meaning. Applications store these values, so
/// the layout is fixed. From the top, the 63 bits are a generation (4), the low bits of the CRC-32 of the cluster id's text (11) and the
/// position (48). A bare position would silently skip events after a restore or a migration.
/// </summary>
internal sealed class Lineage
{
    private const int PositionBits = 48;
    private const int HashBits = 11;
    private const int GenerationMax = 15;
    private const long PositionMask = (1L << PositionBits) - 1;

    private readonly long _prefix;
    private readonly (long Prefix, long Fork)[] _ancestors;

    public Lineage(Wire.StatusResponse status)
    {
        var ancestors = status.ShardStates[0].Ancestors;
        Shards = (int)status.Shards;
        _prefix = Prefix(ancestors.Count, status.ClusterId);
        _ancestors = [.. ancestors.Select((ancestor, index) =>
            (Prefix(index, ancestor.ClusterId), ancestors.Skip(index).Min(later => later.ForkPosition)))];
    }

    public int Shards { get; }

    public Sequence OffsetAt(long position) => new(_prefix | position);

    /// <summary>Whether another plugin emitted it.</summary>
    public static bool IsForeign(Sequence offset) => offset.Value is > 0 and < 1L << (PositionBits + HashBits);

    /// <summary>The position after which a query with this offset continues. A foreign one must be converted instead.</summary>
    public long PositionOf(Offset? offset)
    {
        if (offset is null or NoOffset or Sequence { Value: 0 })
        {
            return 0;
        }
        if (offset is not Sequence { Value: > 0 and var value })
        {
            throw new InvalidOffsetException($"[{offset}] is not an offset of this query; use a Sequence that it emitted, or NoOffset");
        }
        var (prefix, position) = (value & ~PositionMask, value & PositionMask);
        if (prefix == _prefix)
        {
            return position;
        }
        if (Array.FindIndex(_ancestors, ancestor => ancestor.Prefix == prefix) is not (>= 0 and var index))
        {
            throw new InvalidOffsetException(
                $"Offset {value} is from another cluster. Check the endpoints, or rebuild the projection from NoOffset");
        }
        var rewindTo = OffsetAt(_ancestors[index].Fork);
        return position <= _ancestors[index].Fork
            ? position
            : throw new InvalidOffsetException(
                $"Offset {value} is past the point from which this cluster was restored. Undo the effects of the later events, and "
                + $"continue from offset {rewindTo.Value}",
                rewindTo);
    }

    /// <summary>The generation makes offsets keep rising across a restore. Generation 0 is left to other plugins.</summary>
    private static long Prefix(int ancestors, string clusterId)
    {
        long generation = Math.Min(ancestors + 1, GenerationMax);
        var hash = Crc32.HashToUInt32(Encoding.UTF8.GetBytes(clusterId)) & ((1 << HashBits) - 1);
        return ((generation << HashBits) | hash) << PositionBits;
    }
}

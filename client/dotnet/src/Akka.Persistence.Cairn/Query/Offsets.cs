using Akka.Persistence.Query;
using Google.Protobuf;

namespace Akka.Persistence.Cairn.Query;

/// <summary>The offsets that queries by tag and of all events take and emit.</summary>
public enum OffsetType
{
    /// <summary><see cref="Akka.Persistence.Query.Sequence"/>, in one order across all ids. Needs a cluster of one shard.</summary>
    Sequence,

    /// <summary><see cref="CairnOffset"/>, for any number of shards.</summary>
    Opaque,
}

/// <summary>
/// A position in every shard of one cluster. Store its <see cref="Value"/>, and use it only with the query that emitted it.
/// </summary>
public sealed class CairnOffset : Offset, IEquatable<CairnOffset>
{
    /// <summary>Restores an offset from its <see cref="Value"/>.</summary>
    /// <exception cref="FormatException">The text is not Base64.</exception>
    public CairnOffset(string value) => Bytes = ByteString.FromBase64(value);

    internal CairnOffset(ByteString bytes) => Bytes = bytes;

    /// <summary>The offset as Base64 text: at most 252 characters with up to 16 shards.</summary>
    public string Value => Bytes.ToBase64();

    internal ByteString Bytes { get; }

    /// <summary>Returns 0 for equal offsets. Others have no order, because shards have none.</summary>
    /// <exception cref="InvalidOperationException">The offsets differ.</exception>
    public override int CompareTo(Offset? other) =>
        Equals(other) ? 0 : throw new InvalidOperationException("Opaque offsets have no order; compare sequence numbers instead");

    /// <inheritdoc/>
    public bool Equals(CairnOffset? other) => Bytes == other?.Bytes;

    /// <inheritdoc/>
    public override bool Equals(object? obj) => Equals(obj as CairnOffset);

    /// <inheritdoc/>
    public override int GetHashCode() => Bytes.GetHashCode();

    /// <inheritdoc/>
    public override string ToString() => Value;
}

/// <summary>A query cannot continue from its offset without skipping or repeating events. The message has the remedy.</summary>
public sealed class InvalidOffsetException(string message, Offset? rewindTo = null) : ArgumentException(message)
{
    /// <summary>
    /// Set if the offset is past the point from which the cluster was restored: where to continue, once the effects of the later events
    /// are undone.
    /// </summary>
    public Offset? RewindTo { get; } = rewindTo;
}

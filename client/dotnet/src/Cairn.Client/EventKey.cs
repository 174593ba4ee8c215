namespace Cairn.Client;

/// <summary>
/// Identifies an event among those of its persistence id. It rises within the id, and is the same in every delivery. Unlike a sequence
/// number, it is never used for another event, even after a restore. Keys are ordered by generation, and then by position.
/// </summary>
/// <param name="Generation">0 until the cluster is restored. Each restore draws a higher one for the events written after it.</param>
/// <param name="Position">The event's position in its shard.</param>
public readonly record struct EventKey(long Generation, long Position) : IComparable<EventKey>
{
    /// <summary>Whether the left event is earlier.</summary>
    public static bool operator <(EventKey left, EventKey right) => left.CompareTo(right) < 0;

    /// <summary>Whether the left event is earlier, or the same.</summary>
    public static bool operator <=(EventKey left, EventKey right) => left.CompareTo(right) <= 0;

    /// <summary>Whether the left event is later.</summary>
    public static bool operator >(EventKey left, EventKey right) => left.CompareTo(right) > 0;

    /// <summary>Whether the left event is later, or the same.</summary>
    public static bool operator >=(EventKey left, EventKey right) => left.CompareTo(right) >= 0;

    /// <inheritdoc/>
    public int CompareTo(EventKey other) => (Generation, Position).CompareTo((other.Generation, other.Position));
}

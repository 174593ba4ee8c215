using Cairn.Api.V1;
using Google.Protobuf.Collections;

namespace Cairn.Client;

/// <summary>
/// Holds back the start of an atomic write that continues in a later message. If a deletion takes the rest first, it has taken the start
/// too, and a subscriber sees none of the write.
/// </summary>
internal sealed class PartialWrite<T>(Func<T, StoredEvent> stored, Func<T, string>? persistenceId = null)
    where T : class
{
    /// <summary>For a stream that only says that a write continues, and not at which position.</summary>
    public const long AnyPosition = -1;

    private List<T> _held = [];
    private long _continuesAt;

    public T? First => _held.FirstOrDefault();

    /// <summary>Puts the held events in front of those that continue them, and takes the last write out if it is incomplete.</summary>
    public void HoldBack(RepeatedField<T> events, long? continuesAt)
    {
        if (_held.Count > 0 && events.Count > 0 && Continues(events[0]))
        {
            _held.AddRange(events);
            events.Clear();
            events.AddRange(_held);
        }
        _held = [];
        if (continuesAt is { } position && events.Count > 0)
        {
            var last = events[^1];
            _held = events.RemoveTail(item => IsSameWrite(item, last));
            _continuesAt = position;
        }
    }

    private bool Continues(T next) => _continuesAt == AnyPosition ? IsSameWrite(next, _held[0]) : stored(next).Position == _continuesAt;

    private bool IsSameWrite(T one, T other) =>
        stored(one).WriteFirst == stored(other).WriteFirst && persistenceId?.Invoke(one) == persistenceId?.Invoke(other);
}

internal static class RepeatedFieldExtensions
{
    /// <summary>Removes and returns the matching items at the end.</summary>
    public static List<T> RemoveTail<T>(this RepeatedField<T> items, Func<T, bool> matches)
    {
        var removed = new List<T>();
        while (items.Count > 0 && matches(items[^1]))
        {
            removed.Add(items[^1]);
            items.RemoveAt(items.Count - 1);
        }
        removed.Reverse();
        return removed;
    }
}

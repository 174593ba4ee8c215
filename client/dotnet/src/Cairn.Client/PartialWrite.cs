using Cairn.Api.V1;
using Google.Protobuf.Collections;

namespace Cairn.Client;

/// <summary>Holds back the start of an atomic write that continues in a later message.</summary>
internal sealed class PartialWrite<T>(Func<T, StoredEvent> stored, Func<T, string>? persistenceId = null)
    where T : class
{
    /// <summary>Nodes of release 0.3.0 only say that a subscription's write continues, and not at which position.</summary>
    public const long AnyPosition = -1;

    private List<T> _held = [];
    private long _continuesAt;

    public T? First => _held.FirstOrDefault();

    /// <summary>Puts the held events in front of those that continue them, and takes the last write out if it is incomplete.</summary>
    /// <remarks>
    /// If the announced event is missing, a deletion has taken the held ones too, but a skip has not. Only the node knows which it was. So
    /// this passes the first held event to <paramref name="rewind"/>, and fails the attempt, whose retry reads them again.
    /// </remarks>
    public void HoldBack(RepeatedField<T> events, long? continuesAt, Action<T> rewind)
    {
        var held = _held;
        _held = [];
        if (held.Count > 0)
        {
            if (events.Count == 0 || !Continues(held[0], events[0]))
            {
                rewind(held[0]);
                throw new AttemptException(
                    new(Failures.Permanent(Reason.Gone, "an atomic write changed while it was read")) { Retry = Retry.Yes });
            }
            held.AddRange(events);
            events.Clear();
            events.AddRange(held);
        }
        if (continuesAt is { } position && events.Count > 0)
        {
            var last = events[^1];
            _held = events.RemoveTail(item => IsSameWrite(item, last));
            _continuesAt = position;
        }
    }

    private bool Continues(T start, T next) =>
        IsSameWrite(start, next) && (_continuesAt == AnyPosition || stored(next).Position == _continuesAt);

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

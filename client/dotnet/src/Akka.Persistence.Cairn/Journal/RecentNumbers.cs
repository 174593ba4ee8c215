namespace Akka.Persistence.Cairn.Journal;

/// <summary>A thread-safe map that keeps at least its newest 65,536 entries. A plugin is never told that an actor has stopped.</summary>
internal sealed class RecentNumbers<TKey>
    where TKey : notnull
{
    private const int GenerationEntriesMax = 65_536;

    private readonly object _gate = new();
    private Dictionary<TKey, long> _newer = [];
    private Dictionary<TKey, long> _older = [];

    public long? Get(TKey key)
    {
        lock (_gate)
        {
            return _newer.TryGetValue(key, out var number) || _older.TryGetValue(key, out number) ? number : null;
        }
    }

    public void Set(TKey key, long number)
    {
        lock (_gate)
        {
            if (_newer.Count == GenerationEntriesMax)
            {
                (_older, _newer) = (_newer, []);
            }
            _newer[key] = number;
        }
    }

    public void Remove(TKey key)
    {
        lock (_gate)
        {
            _newer.Remove(key);
            _older.Remove(key);
        }
    }
}

using System.Collections.Concurrent;
using Akka.Persistence.Query;
using Akka.Streams;
using Akka.Streams.Dsl;

namespace Cairn.Tests.Support;

/// <summary>Stores each event with <c>Sequence.Value</c>, as a projection into a database does.</summary>
public sealed class Projection
{
    public ConcurrentQueue<(long Offset, string Id, long SequenceNr)> Rows { get; private set; } = new();

    /// <summary>Continues from the stored offset until it has <paramref name="rows"/> rows.</summary>
    public Task RunAsync(PluginTest plugins, int rows) => plugins.Queries
        .AllEvents(Offset.Sequence(Rows.LastOrDefault().Offset))
        .Take(rows - Rows.Count)
        .RunForeach(item => Rows.Enqueue((((Sequence)item.Offset).Value, item.PersistenceId, item.SequenceNr)), plugins.Sys.Materializer())
        .WaitAsync(2 * Eventually.Deadline);

    public void AssertSawEachEventOnce(IReadOnlyDictionary<string, int> counts)
    {
        Assert.Equal(Rows.Select(row => row.Offset).Distinct().Order(), Rows.Select(row => row.Offset));
        Assert.Equal(counts.Values.Sum(), Rows.Count);
        var byId = Rows.ToLookup(row => row.Id, row => (int)row.SequenceNr);
        Assert.All(counts, count => Assert.Equal(Enumerable.Range(1, count.Value), byId[count.Key]));
    }

    /// <summary>Undoes the events whose position is above that of <paramref name="offset"/>, and stores that offset.</summary>
    public void Rewind(Sequence offset)
    {
        static long Position(long value) => value & ((1L << 48) - 1);
        var kept = Rows.Where(row => Position(row.Offset) <= Position(offset.Value)).ToList();
        kept[^1] = kept[^1] with { Offset = offset.Value };
        Rows = new(kept);
    }
}

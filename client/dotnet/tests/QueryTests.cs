using System.Runtime.Serialization;
using Akka;
using Akka.Persistence.Cairn.Query;
using Akka.Persistence.Journal;
using Akka.Persistence.Query;
using Akka.Streams;
using Akka.Streams.Dsl;
using Akka.Streams.Supervision;
using Akka.Streams.TestKit;

namespace Cairn.Tests;

/// <summary>What holds for either type of offset. Each test has its own tag, which also starts its ids.</summary>
public abstract class QueryTests(SharedCluster shared, ITestOutputHelper output, string hocon) : PluginTest(
    shared.Cluster.Endpoints, output, hocon)
{
    protected TestCluster Cluster => shared.Cluster;

    protected string Tag { get; } = $"{Guid.NewGuid():N}-";

    [Theory]
    [InlineData(0, Max, new[] { "c", "d", "e" })]
    [InlineData(4, 4, new[] { "d" })]
    [InlineData(0, 2, new string[0])]
    [InlineData(0, 0, new string[0])]
    [InlineData(6, Max, new string[0])]
    public async Task Query_by_id_returns_the_undeleted_range(long from, long to, string[] expected)
    {
        foreach (var id in new[] { NewId(0), NewId(1) })
        {
            await WriteAsync(id, 1, "a", "b", "c", "d", "e");
            await DeleteAsync(id, 2);
            Assert.Equal(expected, await EventsAsync(Queries.CurrentEventsByPersistenceId(id, from, to)));
            Assert.Equal(expected, await EventsAsync(Queries.EventsByPersistenceId(id, from, Math.Min(to, 5))));
        }
    }

    [Fact]
    public async Task Offset_for_a_time_precedes_the_first_event_at_or_after_it()
    {
        var id = NewId(0);
        await WriteAsync(id, 1, Marked("a"));
        var first = (await AllAsync(Queries.CurrentEventsByTag(Tag)))[0].Timestamp;
        await Eventually.HoldsAsync("the clock has advanced", () => DateTime.UtcNow.Ticks > first + TimeSpan.TicksPerMillisecond);
        await WriteAsync(id, 2, Marked("b"));
        async Task<object[]> SinceAsync(long ticks) =>
            await EventsAsync(Queries.CurrentEventsByTag(Tag, await Queries.OffsetAtAsync(new DateTimeOffset(ticks, TimeSpan.Zero))));
        Assert.Equal(["a", "b"], await SinceAsync(first));
        Assert.Equal(["b"], await SinceAsync(first + TimeSpan.TicksPerMicrosecond));
        Assert.Empty(await SinceAsync(DateTime.MaxValue.Ticks));
    }

    [Fact]
    public async Task Live_queries_get_new_events_and_ids()
    {
        var (id, other) = (NewId(0), NewId(1));
        await WriteAsync(id, 1, Marked("a"));
        var byId = Probe(Queries.EventsByPersistenceId(id, 0, 2).Select(item => item.Event));
        var byTag = Probe(Queries.EventsByTag(Tag).Select(item => item.Event));
        var all = Probe(Own(Queries.AllEvents()).Select(item => item.Event));
        var ids = Probe(Queries.PersistenceIds().Where(IsOwn));
        await ids.Request(9).ExpectNextAsync(id);
        foreach (var probe in new[] { byId, byTag, all })
        {
            await probe.Request(9).ExpectNextAsync("a");
        }

        await WriteAsync(id, 2, "b");
        await all.ExpectNextAsync("b");
        await byId.ExpectNextAsync("b");
        await byId.ExpectCompleteAsync();
        await WriteAsync(other, 1, Marked("c"));
        await all.ExpectNextAsync("c");
        await byTag.ExpectNextAsync("c");
        await ids.ExpectNextAsync(other);
    }

    [Fact]
    public async Task Current_queries_end_at_the_state_of_their_start_without_further_demand()
    {
        var id = NewId(1);
        await WriteAsync(id, 1, Marked("a"), Marked("b"));
        TestSubscriber.Probe<object>[] probes =
        [
            Probe(Queries.CurrentEventsByPersistenceId(id, 0, Max).Select(item => item.Event)),
            Probe(Queries.CurrentEventsByTag(Tag).Select(item => item.Event)),
        ];
        await Task.WhenAll(probes.Select(probe => probe.Request(1).ExpectNextAsync("a")));
        await WriteAsync(id, 3, Marked("c"));
        await Task.WhenAll(probes.Select(probe => probe.Request(1).ExpectNextAsync("b")));
        await Task.WhenAll(probes.Select(probe => probe.ExpectCompleteAsync()));
    }

    [Fact]
    public async Task Every_offset_resumes_with_exactly_the_rest()
    {
        string[] ids = [NewId(0), NewId(1)];
        for (var number = 1; number <= 5; number += 2)
        {
            await WriteAsync(ids[1], number, Marked($"upper {number}"), "untagged");
            await WriteAsync(ids[0], number, Marked($"lower {number}"), Marked($"lower {number + 1}"));
        }
        Func<Offset, Source<EventEnvelope, NotUsed>>[] queries =
            [offset => Queries.CurrentEventsByTag(Tag, offset), offset => Own(Queries.CurrentAllEvents(offset))];
        foreach (var query in queries)
        {
            var all = await AllAsync(query(Offset.NoOffset()));
            Assert.Equal(9, all.Count(item => item.Tags.SequenceEqual([Tag])));
            Assert.All(
                all, item => Assert.InRange(new DateTime(item.Timestamp), DateTime.UtcNow.AddHours(-1), DateTime.UtcNow.AddHours(1)));
            for (var index = 0; index < all.Count; index++)
            {
                // Stored and read back as an application would, in its state.
                var serializer = Sys.Serialization.FindSerializerFor(all[index].Offset);
                var offset = (Offset)serializer.FromBinary(serializer.ToBinary(all[index].Offset), all[index].Offset.GetType());
                Assert.Equal(ByJournal(all.Skip(index + 1)), ByJournal(await AllAsync(query(offset))));
            }
        }
    }

    [Fact]
    public async Task Restart_within_a_split_event_loses_no_part()
    {
        await WriteAsync(NewId(0), 1, new Phrase("one", Tag), new Phrase("", Tag), new Phrase("two three", Tag), new Phrase("four", Tag));
        var all = await AllAsync(Queries.CurrentEventsByTag(Tag));
        Assert.Equal([("one", 1), ("two", 3), ("three", 3), ("four", 4)], all.Select(item => (item.Event, item.SequenceNr)));
        Assert.Equal(["two", "three", "four"], await EventsAsync(Queries.CurrentEventsByTag(Tag, all[1].Offset)));
        Assert.Equal(["four"], await EventsAsync(Queries.CurrentEventsByTag(Tag, all[2].Offset)));
    }

    [Fact]
    public async Task Atomic_write_of_many_messages_arrives_whole()
    {
        var id = NewId(1);
        await WriteAsync(id, 1, [.. Enumerable.Range(0, 3_000).Select(_ => Marked(new byte[1_000]))]);
        Assert.Equal(Enumerable.Range(1, 3_000), (await AllAsync(Queries.CurrentEventsByTag(Tag))).Select(item => (int)item.SequenceNr));
        Assert.Equal(
            Enumerable.Range(1, 700), (await AllAsync(Queries.EventsByPersistenceId(id, 0, 700))).Select(item => (int)item.SequenceNr));
        await DeleteAsync(id, Max);
        Assert.Empty(await AllAsync(Queries.CurrentEventsByTag(Tag)));
    }

    [Fact]
    public async Task Unreadable_event_is_named_after_those_before_it_even_under_resuming_supervision()
    {
        var id = NewId(0);
        await WriteAsync(id, 1, Marked("a"), Marked(Custom.Unreadable), Marked("c"));
        var probe = Probe(Queries.EventsByTag(Tag).WithAttributes(ActorAttributes.CreateSupervisionStrategy(Deciders.ResumingDecider)));
        Assert.Equal("a", (await probe.Request(1).ExpectNextAsync()).Event);
        var message = Assert.IsType<SerializationException>(await probe.ExpectErrorAsync()).Message;

        var named = message.Split($"event 2 of [{id}] at offset ")[1].Split(':')[0];
        Offset offset = long.TryParse(named, out var value) ? new Sequence(value) : new CairnOffset(named);
        Assert.Equal(["c"], await EventsAsync(Queries.CurrentEventsByTag(Tag, offset)));
        await DeleteAsync(id, Max);
    }

    [Fact]
    public async Task Ids_come_once_and_durable_states_are_absent()
    {
        var (kept, deleted, state) = (NewId(0), NewId(1), NewId(0));
        await WriteAsync(kept, 1, "a");
        await WriteAsync(kept, 2, "b");
        await WriteAsync(deleted, 1, "c");
        await DeleteAsync(deleted, 1);
        using var client = new CairnClient(Cluster.Settings);
        await client.WriteAsync(Requests.Write(state, 1, "cairn.state"));
        Assert.Equal(new[] { kept, deleted }.Order(), (await AllAsync(Queries.CurrentPersistenceIds().Where(IsOwn))).Order());
        Assert.Equal(["a", "b"], await EventsAsync(Own(Queries.CurrentAllEvents())));
    }

    protected string NewId(int half) => Ids.InHalf(half, Tag);

    protected object Marked(object item) => new Tagged(item, [Tag]);

    protected Source<EventEnvelope, NotUsed> Own(Source<EventEnvelope, NotUsed> query) => query.Where(item => IsOwn(item.PersistenceId));

    private static IEnumerable<(string, long)> ByJournal(IEnumerable<EventEnvelope> envelopes) =>
        envelopes.OrderBy(item => item.PersistenceId).Select(item => (item.PersistenceId, item.SequenceNr));

    private bool IsOwn(string id) => id.StartsWith(Tag, StringComparison.Ordinal);

    private TestSubscriber.Probe<T> Probe<T>(Source<T, NotUsed> query) => query.RunWith(this.SinkProbe<T>(), Sys.Materializer());
}

public sealed class SequenceQueryTests(DefaultCluster shared, ITestOutputHelper output)
    : QueryTests(shared, output, ""), IClassFixture<DefaultCluster>
{
    [Fact]
    public async Task Events_of_both_halves_of_the_slices_have_one_order()
    {
        var ids = Enumerable.Range(0, 20).Select(index => NewId(index % 2)).ToList();
        foreach (var id in ids)
        {
            await WriteAsync(id, 1, Marked(id));
        }
        var all = await AllAsync(Own(Queries.CurrentAllEvents()));
        var offsets = all.Select(item => ((Sequence)item.Offset).Value).ToList();
        Assert.Equal(ids, all.Select(item => item.Event));
        Assert.Equal(offsets.Distinct().Order(), offsets);
        Assert.Equal(ids, await EventsAsync(Queries.CurrentEventsByTag(Tag, new Sequence(0))));
        Assert.Equal(all[7].Offset, (await AllAsync(Queries.CurrentEventsByPersistenceId(ids[7], 0, Max))).Single().Offset);
    }

    [Fact]
    public async Task FromEnd_starts_at_the_last_matching_events()
    {
        var id = NewId(0);
        await WriteAsync(id, 1, [.. Enumerable.Range(1, 900).Select(number => number % 100 == 1 ? Marked(number) : new byte[2_000])]);
        await WriteAsync(id, 901, "last");
        Assert.Equal([801], await EventsAsync(Queries.CurrentEventsByTag(Tag, Offset.FromEnd(1))));
        Assert.Equal([501, 601, 701, 801], await EventsAsync(Queries.EventsByTag(Tag, Offset.FromEnd(4)).Take(4)));
        Assert.Equal(9, (await AllAsync(Queries.CurrentEventsByTag(Tag, Offset.FromEnd(int.MaxValue)))).Count);
        Assert.Equal([899, 900, 901], (await AllAsync(Queries.CurrentAllEvents(Offset.FromEnd(3)))).Select(item => item.SequenceNr));
    }

    [Fact]
    public async Task Offset_ahead_of_the_cluster_and_an_empty_tag_fail()
    {
        await WriteAsync(NewId(1), 1, Marked("a"));
        var ahead = new Sequence(((Sequence)(await AllAsync(Queries.CurrentEventsByTag(Tag)))[0].Offset).Value + 1_000);
        await Assert.ThrowsAsync<InvalidOffsetException>(() => AllAsync(Queries.AllEvents(ahead)));
        Assert.Throws<ArgumentException>(() => Queries.EventsByTag(""));
    }
}

public sealed class OpaqueQueryTests(TwoShards shared, ITestOutputHelper output)
    : QueryTests(shared, output, $"{CairnReadJournal.Identifier}.offset-type = opaque"), IClassFixture<TwoShards>
{
    [Fact]
    public async Task Sequence_offsets_on_several_shards_fail_with_both_remedies()
    {
        using var plugins = new PluginTest(Cluster.Endpoints, Output);
        var refusal = await Assert.ThrowsAsync<NotSupportedException>(() => plugins.AllAsync(plugins.Queries.AllEvents()));
        Assert.Matches("one shard.*offset-type = opaque", refusal.Message);
    }

    [Fact]
    public async Task Offset_of_another_tag_fails()
    {
        await WriteAsync(NewId(0), 1, Marked("a"));
        var offset = (await AllAsync(Queries.CurrentEventsByTag(Tag)))[0].Offset;
        var refusal = await Assert.ThrowsAsync<InvalidOffsetException>(() => AllAsync(Queries.CurrentEventsByTag("other", offset)));
        Assert.Contains("filter", refusal.Message);
    }

    [Fact]
    public async Task Other_offsets_fail()
    {
        foreach (var offset in new[] { new Sequence(5), Offset.FromEnd(1), new CairnOffset("AAAA") })
        {
            await Assert.ThrowsAsync<InvalidOffsetException>(() => AllAsync(Queries.AllEvents(offset)));
        }
    }
}

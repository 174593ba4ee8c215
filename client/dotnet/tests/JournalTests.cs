using System.Runtime.Serialization;
using Akka.Persistence;
using Akka.Persistence.Journal;

namespace Cairn.Tests;

public sealed class JournalTests(TwoShards shared, ITestOutputHelper output)
    : PluginTest(shared.Cluster.Endpoints, output), IClassFixture<TwoShards>
{
    [Theory]
    [InlineData(0, 1, Max, Max, new long[] { 1, 2, 3, 4, 5 })]
    [InlineData(0, 3, Max, Max, new long[] { 3, 4, 5 })]
    [InlineData(0, 1, 3, Max, new long[] { 1, 2, 3 })]
    [InlineData(0, 1, Max, 3, new long[] { 1, 2, 3 })]
    [InlineData(0, 2, 5, 2, new long[] { 2, 3 })]
    [InlineData(0, 4, 4, Max, new long[] { 4 })]
    [InlineData(0, 2, 4, 0, new long[0])]
    [InlineData(0, 3, 2, Max, new long[0])]
    [InlineData(3, 0, Max, Max, new long[] { 4, 5 })]
    [InlineData(3, 3, Max, Max, new long[] { 4, 5 })]
    [InlineData(3, 1, 3, Max, new long[0])]
    [InlineData(3, 1, 4, Max, new long[] { 4 })]
    [InlineData(3, 1, Max, 1, new long[] { 4 })]
    [InlineData(4, 1, Max, Max, new long[] { 5 })]
    [InlineData(7, 0, Max, Max, new long[0])]
    [InlineData(Max, 0, Max, Max, new long[0])]
    public async Task Replay_returns_the_undeleted_range_and_the_highest_number(
        long deleteTo, long from, long to, long max, long[] expected)
    {
        foreach (var id in new[] { Ids.InHalf(0), Ids.InHalf(1) })
        {
            await SendAsync(Atomic(id, "w", 1, "e1"), Atomic(id, "w", 2, "e2"), Atomic(id, "w", 3, "e3"), Atomic(id, "w", 4, "e4", "e5"));
            await DeleteAsync(id, deleteTo);
            var (events, highest) = await ReplayAsync(id, from, to, max);
            Assert.Equal(expected.Select(number => (number, (object)$"e{number}")), events.Select(item => (item.SequenceNr, item.Payload)));
            Assert.Equal(5, highest);
        }
    }

    [Fact]
    public async Task Unknown_id_is_empty_and_a_deletion_spares_later_events()
    {
        var id = Ids.InHalf(0);
        await DeleteAsync(id, Max);
        Assert.Equal(0, (await ReplayAsync(id)).Highest);
        await WriteAsync(id, 1, "a");
        var deletion = DeleteAsync(id, Max);
        await WriteAsync(id, 2, "b");
        await deletion;
        Assert.Equal(["b"], (await ReplayAsync(id)).Events.Select(item => item.Payload));
    }

    [Fact]
    public async Task Replay_keeps_every_field_and_unwraps_tags()
    {
        var id = Ids.InHalf(1, "ü 🪨|%-");
        var before = DateTime.UtcNow.AddHours(-1).Ticks;
        await SendAsync(Atomic(id, "guid", 1, new Tagged(new Custom("x"), ["t"]), new Phrase("two words"), Array.Empty<byte>()));
        var events = (await ReplayAsync(id)).Events;
        Assert.Equal([new Custom("x"), "two", "words", Array.Empty<byte>()], events.Select(item => item.Payload));
        Assert.Equal(["", "words", "words", ""], events.Select(item => item.Manifest));
        Assert.All(events, item => Assert.Equal((id, "guid", null), (item.PersistenceId, item.WriterGuid, item.Sender)));
        Assert.All(events, item => Assert.InRange(item.Timestamp, before, before + (2 * TimeSpan.TicksPerHour)));
    }

    [Fact]
    public async Task Invalid_atomic_writes_are_rejected_and_leave_gaps()
    {
        object[] invalid =
        [
            Custom.Unwritable, new byte[(4 << 20) + 1], new Tagged("x", [""]), new Tagged("x", [new string('t', 257)]),
            new Tagged("x", ["\ud800"]), new Tagged("x", Enumerable.Range(0, 65).Select(tag => $"{tag}")), new Phrase(
                "x", Manifest: "cairn.state"),
        ];
        foreach (var item in invalid)
        {
            var id = Ids.InHalf(0);
            var replies = await SendAsync(
                Atomic(id, "w", 1, "a"), Atomic(id, "w", 2, "b", item), Atomic(id, "w", 4, "c"), Atomic(id, "w", 5, item));
            Assert.Equal([false, true, true, false, true], replies.Select(reply => reply is WriteMessageRejected));
            Assert.IsType<WriteMessageSuccess>(Assert.Single(await SendAsync(Atomic(id, "w", 6, "d"))));
            Assert.Equal([1, 4, 6], (await ReplayAsync(id)).Events.Select(stored => stored.SequenceNr));
        }
    }

    [Fact]
    public async Task Batch_beyond_the_limits_of_one_request_is_stored_in_order()
    {
        var id = Ids.InHalf(1);
        var writes = Enumerable.Range(1, 2_500).Select(number => Atomic(id, "w", number, new byte[number % 500 == 0 ? 3 << 20 : 1]));
        Assert.All(await SendAsync([.. writes]), reply => Assert.IsType<WriteMessageSuccess>(reply));
        Assert.Equal(Enumerable.Range(1, 2_500), (await ReplayAsync(id)).Events.Select(item => (int)item.SequenceNr));
    }

    [Fact]
    public async Task Batch_that_fails_after_its_first_request_is_not_reported_as_without_effect()
    {
        var id = Ids.InHalf(1);
        // The second request is invalid, because it repeats a number.
        var replies = await SendAsync([.. Enumerable.Range(1, 1_001).Append(1_001).Select(number => Atomic(id, "w", number, "a"))]);
        Assert.Contains("up to 1000", Assert.IsType<UnknownOutcomeException>(((WriteMessageFailure)replies[0]).Cause).Message);
        Assert.Equal(1_000, (await ReplayAsync(id)).Highest);
    }

    [Fact]
    public async Task Recovery_sees_the_write_that_is_in_flight()
    {
        var id = Ids.InHalf(0);
        var write = WriteAsync(id, 1, new byte[3 << 20]);
        Assert.Equal(1, (await ReplayAsync(id)).Highest);
        await write;
    }

    [Fact]
    public async Task Only_the_incarnation_that_has_seen_the_latest_event_persists()
    {
        var id = Ids.InHalf(1);
        async Task<bool> Persists(string writer, long number) =>
            (await SendAsync(Atomic(id, writer, number, writer)))[0] is WriteMessageSuccess;

        Assert.True(await Persists("old", 1));
        await ReplayAsync(id);
        Assert.True(await Persists("old", 2));
        Assert.False(await Persists("stale", 2));
        Assert.False(await Persists("stale", 4));
        await ReplayAsync(id);
        Assert.True(await Persists("new", 3));
        Assert.False(await Persists("old", 3));
        Assert.False(await Persists("old", 4));

        // A rejection makes this one skip exactly the number that the other takes.
        await ReplayAsync(id);
        Assert.IsType<WriteMessageRejected>((await SendAsync(Atomic(id, "skipping", 4, Custom.Unwritable)))[0]);
        Assert.True(await Persists("new", 4));
        Assert.False(await Persists("skipping", 5));
        Assert.Equal(["old", "old", "new", "new"], (await ReplayAsync(id)).Events.Select(item => item.Payload));
    }

    [Fact]
    public async Task Actor_continues_above_a_snapshot_that_is_newer_than_its_journal()
    {
        var id = Ids.InHalf(0);
        await ReplayAsync(id, from: 11);
        await WriteAsync(id, 11, "a");
        Assert.Equal(11, (await ReplayAsync(id)).Highest);
    }

    [Fact]
    public async Task Calls_that_would_mix_journals_fail()
    {
        var (one, other) = (Ids.InHalf(0), Ids.InHalf(1));
        Assert.All(
            await SendAsync(Atomic(one, "w", 1, "a"), Atomic(other, "w", 2, "b")), reply => Assert.IsType<WriteMessageFailure>(reply));
        Assert.Equal(0, (await ReplayAsync(one)).Highest);
        foreach (var id in new[] { "a\ud800", " ", new string('i', 1025) })
        {
            var failure = Assert.IsType<WriteMessageFailure>((await SendAsync(Atomic(id, "w", 1, "a")))[0]);
            Assert.IsType<CairnException>(failure.Cause);
        }
    }

    [Fact]
    public async Task Replay_fails_at_an_unreadable_event_or_a_durable_state()
    {
        var (id, state) = (Ids.InHalf(0), Ids.InHalf(1));
        await WriteAsync(id, 1, "a", Custom.Unreadable);
        Assert.Contains($"event 2 of [{id}]", (await Assert.ThrowsAsync<SerializationException>(() => ReplayAsync(id))).Message);
        using var client = new CairnClient(shared.Cluster.Settings);
        await client.WriteAsync(Requests.Write(state, 1, "cairn.state"));
        Assert.Contains("durable state", (await Assert.ThrowsAsync<InvalidOperationException>(() => ReplayAsync(state))).Message);
    }

    [Theory]
    [InlineData("", 0)]
    [InlineData("akka.persistence.journal.cairn.permanent-delete = off", 1)]
    public async Task Deletion_is_permanent_unless_turned_off(string hocon, int eventsKept)
    {
        using var plugins = new PluginTest(shared.Cluster.Endpoints, Output, hocon);
        var id = Ids.InHalf(0);
        await plugins.WriteAsync(id, 1, "a");
        await plugins.DeleteAsync(id, 1);
        using var client = new CairnClient(shared.Cluster.Settings);
        Assert.Equal(1 - eventsKept, (await client.HighestAsync(id)).RemovedTo);
        Assert.Empty((await ReplayAsync(id)).Events);
    }

    [Theory]
    [InlineData("akka.actor.serialization-bindings.\"System.Object\" = hyperion")]
    [InlineData("akka.persistence.journal.cairn.serializer = hyperion")]
    public async Task Chosen_serializer_is_used_for_unbound_types(string choice)
    {
        const string Hyperion = "akka.actor.serializers.hyperion = \"Akka.Serialization.HyperionSerializer, Akka.Serialization.Hyperion\"";
        using var plugins = new PluginTest(shared.Cluster.Endpoints, Output, $"{Hyperion}\n{choice}");
        var id = Ids.InHalf(0);
        await plugins.WriteAsync(id, 1, new Version(1, 2));
        Assert.Equal(new Version(1, 2), (await plugins.ReplayAsync(id)).Events.Single().Payload);
        using var client = new CairnClient(shared.Cluster.Settings);
        Assert.Equal(-5, (await client.ReplayAsync(id, 1, 1, 1).FirstAsync())[0].Event.Payload.SerializerId);
    }
}

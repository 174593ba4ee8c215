using System.Collections.Concurrent;
using Akka;
using Akka.Event;
using Akka.Persistence.Cairn.Query;
using Akka.Persistence.Query;
using Akka.Streams;
using Akka.Streams.Dsl;
using Akka.Streams.TestKit;

namespace Cairn.Tests;

public sealed class ConsumerTests(TwoShards shared, ITestOutputHelper output)
    : PluginTest(shared.Cluster.Endpoints, output), IClassFixture<TwoShards>
{
    private string Address => shared.Cluster.Endpoints;

    [Fact]
    public async Task Batch_has_adapted_envelopes_and_its_epoch()
    {
        using var group = await Group.CreateAsync(Address);
        await WriteAsync(group.Id("a"), 1, new Phrase("two words"), new Custom("custom"));
        var batch = await Run(this, Queries.Consume(group.Name, member: "first")).RequestNextAsync();
        Assert.Equal(
            [(1, "two"), (1, "words"), (2L, (object)new Custom("custom"))], batch.Envelopes.Select(item => (item.SequenceNr, item.Event)));
        Assert.All(batch.Envelopes, item => Assert.Equal((group.Id("a"), Offset.NoOffset()), (item.PersistenceId, item.Offset)));
        Assert.Equal(["phrases"], batch.Envelopes[0].Tags);
        batch.Ack();
        var state = await group.AcknowledgedAsync(2);
        Assert.Equal(("first", batch.Epoch), (state.Members[0].Name, (long)state.Epoch));
    }

    [Fact]
    public async Task Each_stored_event_has_one_key_whatever_its_adapter_yields()
    {
        using var group = await Group.CreateAsync(Address);
        using var client = new CairnClient(shared.Cluster.Settings);
        await WriteAsync(group.Id("a"), 1, new Phrase("two words"), new Phrase(""), "one");
        var stored = await client.ReplayAsync(group.Id("a"), 1, 3, 3).SelectMany(page => page).ToListAsync();
        var member = Run(this, Queries.Consume(group.Name));
        for (var delivery = 0; delivery < 2; delivery++)
        {
            var batch = await member.RequestNextAsync();
            Assert.Equal(["two words", "", "one"], batch.Events.Select(item => string.Join(' ', item.Envelopes.Select(one => one.Event))));
            Assert.Equal(batch.Envelopes, batch.Events.SelectMany(item => item.Envelopes));
            Assert.Equal(
                stored.Select(item => (group.Id("a"), new EventKey(0, item.Position))),
                batch.Events.Select(item => (item.PersistenceId, item.Key)));
            batch.Fail("once more");
        }
    }

    [Fact]
    public async Task Paused_group_delivers_nothing_and_its_member_logs_why()
    {
        using var group = await Group.CreateAsync(Address);
        var member = Run(this, Queries.Consume(group.Name));
        await group.UntilAsync("the member has joined", state => state.Members.Count == 1);
        var warnings = CreateTestProbe();
        Sys.EventStream.Subscribe(warnings, typeof(Warning));
        await Queries.Group(group.Name).PauseAsync();
        await warnings.FishForMessageAsync(warning => $"{warning}".Contains($"consumer resume {group.Name}"));

        await WriteAsync(group.Id("a"), 1, "a");
        var paused = await group.UntilAsync("the event waits", state => state.LagEvents == 1);
        Assert.Equal(
            (Wire.GroupState.Paused, Wire.PauseReason.Operator, 0U),
            (paused.State, paused.PauseReason, paused.Members.Single().UnansweredBatches));
        await Queries.Group(group.Name).ResumeAsync();
        Assert.Equal("a", (await member.RequestNextAsync()).Envelopes.Single().Event);
    }

    [Fact]
    public async Task Failed_batch_comes_again_and_a_second_answer_does_nothing()
    {
        using var group = await Group.CreateAsync(Address);
        await WriteAsync(group.Id("a"), 1, "a");
        var member = Run(this, Queries.Consume(group.Name));
        var failed = await member.RequestNextAsync();
        failed.Fail(new IOException($"disk full{new string('!', 9 << 20)}"));
        failed.Ack();
        var again = await member.RequestNextAsync();
        Assert.Equal("a", again.Envelopes.Single().Event);
        again.Ack();
        again.Ack();
        again.Fail("too late");
        await WriteAsync(group.Id("a"), 2, "b");
        var next = await member.RequestNextAsync();
        Assert.Equal(("b", failed.Epoch), (next.Envelopes.Single().Event, next.Epoch));
    }

    [Fact]
    public async Task Answer_to_a_batch_of_an_earlier_stream_is_not_sent()
    {
        using var group = await Group.CreateAsync(Address);
        await WriteAsync(group.Id("a"), 1, "a");
        var member = Run(this, Queries.Consume(group.Name));
        var old = await member.RequestNextAsync();
        // The next coordinator uses the same batch id again.
        await group.Api.SeekAsync(new() { Group = group.Name, To = new() { Beginning = true } });
        var current = await member.RequestNextAsync();
        old.Ack();
        current.Fail("not yet");
        var again = await member.RequestNextAsync();
        Assert.Equal(("a", current.Epoch), (again.Envelopes.Single().Event, again.Epoch));
    }

    [Fact]
    public async Task Evicted_member_drops_its_waiting_batches_and_joins_again()
    {
        using var group = await Group.CreateAsync(Address, ackTimeoutMillis: 1_000);
        await Task.WhenAll(Enumerable.Range(0, 4).Select(index => WriteAsync(group.Id(index), 1, index)));
        var member = Run(this, Queries.Consume(group.Name, batchSize: 1));
        var stalled = await member.RequestNextAsync();
        await Eventually.HoldsAsync("the member is evicted", () => stalled.IsStale);
        for (var missing = new HashSet<object> { 0, 1, 2, 3 }; missing.Count > 0;)
        {
            var batch = await member.RequestNextAsync();
            Assert.True(batch.Epoch > stalled.Epoch);
            missing.Remove(batch.Envelopes.Single().Event);
            batch.Ack();
        }
    }

    [Fact]
    public async Task Unreadable_event_parks_its_id_while_the_others_go_on()
    {
        using var group = await Group.CreateAsync(Address);
        var (bad, good, seen) = (group.Id("bad"), group.Id("good"), new ConcurrentQueue<(string Id, long Number)>());
        await WriteAsync(bad, 1, "before");
        await WriteAsync(bad, 2, Custom.Unreadable);
        await WriteAsync(bad, 3, "after");
        var running = Queries.Consume(group.Name).RunForeach(
            batch =>
            {
                batch.Envelopes.ToList().ForEach(item => seen.Enqueue((item.PersistenceId, item.SequenceNr)));
                batch.Ack();
            },
            Sys.Materializer());

        // A failure counts only on a member that handles other events.
        var written = 0L;
        await Eventually.HoldsAsync("the id is parked", async () =>
        {
            await WriteAsync(good, ++written, "fine");
            return (await group.Api.ListAsync(new() { Group = group.Name })).Groups[0].Parked.Count > 0;
        });
        await WriteAsync(good, ++written, "fine");
        var parked = (await group.AcknowledgedAsync((ulong)written + 1)).Parked.Single();
        Assert.Equal((bad, 2), (parked.PersistenceId, parked.SequenceNumber));
        Assert.Equal($"Cannot deserialize event 2 of [{bad}]: cannot read", parked.Error);
        Assert.Equal([(bad, 1)], seen.Where(item => item.Id == bad));
        Assert.False(running.IsCompleted);
    }

    [Fact]
    public async Task Batch_without_envelopes_is_acknowledged_and_not_emitted()
    {
        using var group = await Group.CreateAsync(Address);
        using var client = new CairnClient(shared.Cluster.Settings);
        await client.WriteAsync(Requests.Write(group.Id("state"), 1, "cairn.state"));
        await WriteAsync(group.Id("a"), 1, new Phrase(""));
        var member = Run(this, Queries.Consume(group.Name, batchSize: 1, window: 1));
        await group.AcknowledgedAsync(2);
        await WriteAsync(group.Id("a"), 2, "visible");
        Assert.Equal("visible", (await member.RequestNextAsync()).Envelopes.Single().Event);
    }

    [Theory]
    [InlineData("cancel")]
    [InlineData("coordinated shutdown")]
    [InlineData("terminate")]
    public async Task Acks_before_the_end_count(string end)
    {
        const int Window = 64;
        using var group = await Group.CreateAsync(Address);
        await Task.WhenAll(Enumerable.Range(0, Window).Select(index => WriteAsync(group.Id(index), 1, index)));
        var coordinated = end == "coordinated shutdown" ? "on" : "off";
        using var plugins = new PluginTest(Address, Output, $$"""
            akka.coordinated-shutdown { run-by-actor-system-terminate = {{coordinated}}, terminate-actor-system = on }
            """);
        var member = Run(plugins, plugins.Queries.Consume(group.Name, batchSize: 1, window: Window));
        var batches = new List<EventBatch>();
        while (batches.Count < Window)
        {
            batches.Add(await member.RequestNextAsync());
        }

        batches.ForEach(batch => batch.Ack());
        await (end == "cancel" ? member.CancelAsync() : plugins.Sys.Terminate());
        var state = await group.UntilAsync("the member has left", state => state is { Members.Count: 0, LagIsPartial: false });
        Assert.Equal((0UL, ""), (state.LagEvents, state.LastError));
    }

    [Fact]
    public async Task Missing_group_or_bad_setting_fails_with_the_nodes_message()
    {
        using var group = await Group.CreateAsync(Address);
        Assert.Throws<ArgumentOutOfRangeException>(() => Queries.Consume(group.Name, batchSize: -1));
        var invalid = await Assert.ThrowsAsync<CairnException>(() => AllAsync(Queries.Consume(group.Name, window: 65)));
        Assert.Contains("window", invalid.Message);

        var running = AllAsync(Queries.Consume(group.Name));
        await group.UntilAsync("the member has joined", state => state.Members.Count == 1);
        await group.Api.DeleteAsync(new() { Group = group.Name });
        var error = await Assert.ThrowsAsync<CairnException>(() => running);
        Assert.Equal(Wire.Reason.NotFound, error.Failure.Reason);
        Assert.Contains(group.Name, error.Failure.Message);
        Assert.EndsWith(error.Failure.Message, error.Message);
    }

    [Fact]
    public async Task Member_behind_one_address_leaves_a_silent_node()
    {
        await using var cluster = await TestCluster.StartAsync(nodes: 3);
        var leader = await cluster.LeaderAsync();
        var addresses = cluster.Addresses.OrderBy(address => address != cluster.Addresses[leader - 1]).ToList();
        using var balancer = new Balancer(addresses);
        using var group = await Group.CreateAsync(addresses[1]);
        using var plugins = new PluginTest(balancer.Address, Output);
        await plugins.WriteAsync(group.Id("a"), 1, "a");
        var member = Run(plugins, plugins.Queries.Consume(group.Name));
        var lost = await member.RequestNextAsync();

        await cluster.SuspendAsync(leader, suspended: true);
        lost.Ack();
        var again = await member.RequestNextAsync();
        Assert.Equal(("a", true), (again.Envelopes.Single().Event, again.Epoch > lost.Epoch));
        again.Ack();
        await group.AcknowledgedAsync(1);
    }

    [Fact]
    public async Task Member_outlasts_an_outage_that_is_longer_than_the_timeout()
    {
        await using var cluster = await TestCluster.StartAsync(nodes: 1);
        using var group = await Group.CreateAsync(cluster.Endpoints);
        using var plugins = new PluginTest(cluster.Endpoints, Output, "cairn.client.timeout = 3s");
        await plugins.WriteAsync(group.Id("a"), 1, "a");
        await cluster.KillAllAsync();
        plugins.Sys.EventStream.Subscribe(plugins.TestActor, typeof(Warning));
        var member = Run(plugins, plugins.Queries.Consume(group.Name));
        await plugins.FishForMessageAsync(warning => $"{warning}".Contains($"[{group.Name}] is still retrying"));

        await cluster.RestartStoppedNodesAsync();
        Assert.Equal("a", (await member.RequestNextAsync()).Envelopes.Single().Event);
    }

    private static TestSubscriber.Probe<EventBatch> Run(PluginTest plugins, Source<EventBatch, NotUsed> source) =>
        source.RunWith(plugins.SinkProbe<EventBatch>(), plugins.Sys.Materializer());
}

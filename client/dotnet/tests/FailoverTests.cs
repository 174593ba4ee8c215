using Akka.Persistence;

namespace Cairn.Tests;

public sealed class FailoverTests(ITestOutputHelper output)
{
    [Fact]
    public async Task Actors_and_a_projection_survive_a_killed_leader()
    {
        const int Rounds = 12;
        await using var cluster = await TestCluster.StartAsync(nodes: 3);
        using var plugins = new PluginTest(cluster.Endpoints, output);
        plugins.Sys.EventStream.Subscribe(plugins.TestActor, typeof(Akka.Event.Error));
        var ids = Enumerable.Range(0, 100).Select(index => Ids.InHalf(index % 2)).ToList();
        var projection = new Projection();
        var roundsDone = 0;
        var leaderKilled = new TaskCompletionSource();

        // Each actor is stopped and recovered after a different round, so that some recover during the election.
        var actors = Task.WhenAll(ids.Select(async (id, index) =>
        {
            var actor = plugins.Sys.ActorOf(Props.Create(() => new Counter(id)));
            for (var round = 1; round <= Rounds; round++)
            {
                Assert.Equal(6 * round, await actor.Ask<int>(Counter.Round));
                Interlocked.Increment(ref roundsDone);
                if (round == 1 + (index % Rounds) || round == Rounds)
                {
                    await actor.GracefulStop(Eventually.Deadline);
                    actor = plugins.Sys.ActorOf(Props.Create(() => new Counter(id)));
                }
                await (round == Rounds - 1 ? leaderKilled.Task : Task.CompletedTask);
            }
            Assert.Equal(Enumerable.Range(0, 6 * Rounds), await actor.Ask<int[]>(Counter.Read));
        }));
        var leader = await cluster.LeaderAsync();
        await projection.RunAsync(plugins, rows: 1_000);
        var projecting = projection.RunAsync(plugins, rows: 100 * 6 * Rounds);
        await Eventually.HoldsAsync("the actors are busy", () => roundsDone >= 300);
        await cluster.KillAsync(leader);
        leaderKilled.SetResult();

        await Task.WhenAll(actors, projecting);
        projection.AssertSawEachEventOnce(ids.ToDictionary(id => id, _ => 6 * Rounds));
        Assert.False(plugins.HasMessages, "an actor logged an error");
    }

    [Fact]
    public async Task Client_behind_one_address_leaves_a_silent_node()
    {
        await using var cluster = await TestCluster.StartAsync(nodes: 3);
        var leader = await cluster.LeaderAsync();
        using var balancer = new Balancer([.. cluster.Addresses.OrderBy(address => address != cluster.Addresses[leader - 1])]);
        using var plugins = new PluginTest(balancer.Address, output, "cairn.client.timeout = 30s");
        var id = Ids.InHalf(0);
        await plugins.WriteAsync(id, 1, "before");
        await cluster.SuspendAsync(leader, suspended: true);
        await plugins.WriteAsync(id, 2, "after");
        Assert.Equal(["before", "after"], (await plugins.ReplayAsync(id)).Events.Select(item => item.Payload));
    }

    [Fact]
    public async Task Client_behind_one_address_leaves_a_node_that_is_cut_off()
    {
        await using var cluster = await TestCluster.StartAsync(nodes: 3);
        await cluster.CutOffAsync(3);
        using var balancer = new Balancer([.. cluster.Addresses.Reverse()]);
        using var client = new CairnClient(new() { Endpoints = balancer.Address, Timeout = Eventually.Deadline });
        Assert.Equal(1, (await client.WriteAsync(Requests.Write("id", 1))).Highest);
        Assert.NotEqual(3UL, (await client.StatusAsync()).NodeId);
    }

    [Fact]
    public async Task Calls_fail_during_an_outage_and_work_after_it()
    {
        await using var cluster = await TestCluster.StartAsync(nodes: 1);
        using var plugins = new PluginTest(cluster.Endpoints, output, "cairn.client.timeout = 5s");
        var id = Ids.InHalf(1);
        await plugins.WriteAsync(id, 1, "a");
        await cluster.KillAllAsync();

        var load = plugins.Snapshots.Ask<LoadSnapshotFailed>(new LoadSnapshot(id, SnapshotSelectionCriteria.Latest, 9));
        var queued = plugins.Snapshots.Ask<LoadSnapshotFailed>(new LoadSnapshot(id, SnapshotSelectionCriteria.Latest, 9));
        var query = Assert.ThrowsAsync<CairnException>(() => plugins.AllAsync(plugins.Queries.AllEvents()));
        var replay = Assert.ThrowsAsync<CairnException>(() => plugins.ReplayAsync("another"));
        var write = Assert.IsType<WriteMessageFailure>((await plugins.SendAsync(PluginTest.Atomic(id, "writer", 2, "lost")))[0]);
        Assert.All([write.Cause, (await load).Cause, await query, await replay], error => Assert.IsAssignableFrom<CairnException>(error));
        Assert.Contains("was not sent", (await queued).Cause.Message);

        await cluster.RestartStoppedNodesAsync();
        await plugins.WriteAsync(id, 2, "b");
        Assert.Equal(["a", "b"], await plugins.EventsAsync(plugins.Queries.CurrentAllEvents()));
    }

    [Fact]
    public async Task Unconfirmed_deliveries_are_repeated_after_a_restart()
    {
        await using var cluster = await TestCluster.StartAsync(nodes: 1);
        using var plugins = new PluginTest(cluster.Endpoints, output, "akka.persistence.at-least-once-delivery.redeliver-interval = 200ms");
        var (before, destination) = (plugins.CreateTestProbe(), plugins.CreateTestProbe("destination"));
        IActorRef Start() => plugins.Sys.ActorOf(Props.Create(() => new Courier("courier", destination.Ref.Path)));

        var courier = Start();
        courier.Tell("confirmed");
        courier.Tell("in the snapshot");
        courier.Tell(before.Ref);
        await before.ExpectMsgAsync<SaveSnapshotSuccess>();
        courier.Tell("in the journal");
        Assert.True(await courier.Ask<bool>(new Delivery(1, "")));
        await courier.GracefulStop(Eventually.Deadline);
        destination.Ref.Tell("restart");
        await destination.FishForMessageAsync(message => message is "restart");

        await cluster.KillAllAsync();
        await cluster.RestartStoppedNodesAsync();
        Start();
        Assert.Equal(
            [new Delivery(2, "in the snapshot"), new Delivery(3, "in the journal")], await destination.ReceiveNAsync(2).ToListAsync());
    }
}

namespace Cairn.Tests;

public sealed class ClientTests(DefaultCluster shared) : IClassFixture<DefaultCluster>
{
    private static readonly TimeSpan Short = TimeSpan.FromSeconds(5);

    [Fact]
    public async Task Stream_looks_complete_only_after_all_its_events()
    {
        using var client = new CairnClient(new() { Endpoints = string.Join(',', shared.Cluster.Addresses) });
        var id = Ids.InHalf(0);
        await client.WriteAsync(Requests.Write(id, 1));
        var stream = client.SubscribeAsync(new() { PersistenceIdPrefix = id, Current = true });
        await using var cancelled = stream.GetAsyncEnumerator(new CancellationToken(canceled: true));
        for (var round = 0; round < 2; round++)
        {
            Assert.Single(await stream.SelectMany(page => page.Events).ToListAsync());
            await Assert.ThrowsAsync<OperationCanceledException>(async () => await cancelled.MoveNextAsync());
        }
    }

    [Fact]
    public async Task Sent_write_that_is_cancelled_has_an_unknown_outcome()
    {
        using var balancer = new Balancer(shared.Cluster.Addresses);
        using var client = new CairnClient(new() { Endpoints = balancer.Address, Timeout = TimeSpan.FromDays(1) });
        using var direct = new CairnClient(shared.Cluster.Settings);
        using var cancellation = new CancellationTokenSource();
        var id = Ids.InHalf(0);
        await client.WriteAsync(Requests.Write(id, 1));
        balancer.DropResponses(forever: true);
        var write = client.WriteAsync(Requests.Write(id, 2), cancellation.Token);
        await Eventually.HoldsAsync("the write is stored", async () => (await direct.HighestAsync(id)).Highest == 2);
        await cancellation.CancelAsync();
        await Assert.ThrowsAsync<UnknownOutcomeException>(() => write);
    }

    [Fact]
    public async Task Calls_that_were_never_sent_are_known_to_have_failed()
    {
        await using var cluster = await TestCluster.StartAsync(nodes: 1);
        using var client = new CairnClient(cluster.Settings with { Timeout = Short });
        await client.StatusAsync();
        await cluster.KillAllAsync();
        await Assert.ThrowsAsync<CairnException>(() => client.CheckReadyAsync(TimeSpan.FromMilliseconds(500)));
        Task[] calls = [client.WriteAsync(Requests.Write("id", 1)), client.SaveSnapshotAsync(new() { PersistenceId = "id" }, new byte[1])];
        foreach (var call in calls)
        {
            Assert.Contains(cluster.Endpoints, (await Assert.ThrowsAsync<CairnException>(() => call)).Message);
        }
    }

    [Fact]
    public async Task Client_stays_with_its_first_cluster()
    {
        await using var first = await TestCluster.StartAsync(nodes: 1);
        string[] nodes = [first.Endpoints];
        using var balancer = new Balancer(nodes);
        using var client = new CairnClient(new() { Endpoints = balancer.Address, Timeout = Short });
        await client.StatusAsync();
        await first.KillAllAsync();
        nodes[0] = shared.Cluster.Endpoints;
        var id = Ids.InHalf(0);
        Assert.Contains(
            "cluster", (await Assert.ThrowsAsync<CairnException>(() => client.WriteAsync(Requests.Write(id, 1)))).Failure.Message);
        using var direct = new CairnClient(shared.Cluster.Settings);
        Assert.Equal(0, (await direct.HighestAsync(id)).Highest);
    }

    [Fact]
    public async Task More_writes_than_a_pipeline_holds_all_succeed()
    {
        using var client = new CairnClient(shared.Cluster.Settings with { Timeout = Eventually.Deadline });
        var prefix = Ids.InHalf(0);
        await client.StatusAsync();
        var responses = await Task.WhenAll(
            Enumerable.Range(0, 20_000).Select(index => client.WriteAsync(Requests.Write($"{prefix}{index}", 1))));
        Assert.Equal(20_000, responses.Select(response => response.Outcomes[0].Stored.Position).Distinct().Count());
    }

    [Fact]
    public async Task Closing_the_client_ends_its_streams_and_calls()
    {
        var client = new CairnClient(shared.Cluster.Settings);
        await using var stream = client.FollowAsync(Ids.InHalf(0), 1, 9).GetAsyncEnumerator();
        await stream.MoveNextAsync();
        client.Dispose();
        Assert.Contains("closed", (await Assert.ThrowsAsync<CairnException>(() => stream.MoveNextAsync().AsTask())).Message);
        Assert.Contains("closed", (await Assert.ThrowsAsync<CairnException>(() => client.HighestAsync("id"))).Message);
    }

    [Fact]
    public async Task TLS_to_a_plaintext_node_names_the_cause()
    {
        using var client = new CairnClient(shared.Cluster.Settings with { Tls = true });
        Assert.Contains("the node uses TLS", (await Assert.ThrowsAsync<CairnException>(() => client.HighestAsync("id"))).Message);
    }
}

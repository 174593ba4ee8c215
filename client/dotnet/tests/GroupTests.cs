using System.Collections.Concurrent;

namespace Cairn.Tests;

/// <summary>The administration of consumer groups, and members without Akka.NET.</summary>
public sealed class GroupTests(DefaultCluster shared) : IClassFixture<DefaultCluster>
{
    private readonly string _name = $"{Guid.NewGuid():N}";

    [Fact]
    public async Task Group_is_created_once_and_described_until_it_is_deleted()
    {
        using var client = new CairnClient(shared.Cluster.Settings);
        var group = client.Group(_name);
        Assert.True(await group.CreateAsync(new() { Tag = "paid", ParkedMax = 7 }));
        Assert.False(await group.CreateAsync(new() { Tag = "paid", ParkedMax = 7 }));
        await AssertFailsAsync(Wire.Reason.Conflict, () => group.CreateAsync());
        await AssertFailsAsync(Wire.Reason.Invalid, () => client.Group("no spaces").CreateAsync());
        Assert.Throws<ArgumentException>(() => client.Group(""));
        await Assert.ThrowsAsync<ArgumentException>(() => group.RetryAsync(""));

        var state = await group.DescribeAsync();
        Assert.Equal(
            ("paid", 5U, 7U, Wire.GroupState.NoMembers),
            (state.Settings.Tag, state.Settings.AttemptsMax, state.Settings.ParkedMax, state.State));
        Assert.Contains(await client.ListGroupsAsync(), listed => listed.Name == _name);
        await group.DeleteAsync();
        await AssertFailsAsync(Wire.Reason.NotFound, () => group.DescribeAsync());
        await AssertFailsAsync(Wire.Reason.NotFound, () => group.DeleteAsync());
    }

    [Fact]
    public async Task Start_seek_and_redelivery_select_the_events()
    {
        using var client = new CairnClient(shared.Cluster.Settings);
        var group = client.Group(_name);
        await client.WriteAsync(Requests.Write(_name, 1));
        await client.WriteAsync(Requests.Write(_name, 2));
        await group.CreateAsync(new() { PersistenceIdPrefix = _name }, new() { Now = true });
        await client.WriteAsync(Requests.Write(_name, 3));
        Assert.Equal([3], await NumbersUpToAsync(client, 3));
        await group.RedeliverAsync(_name, 2);
        Assert.Equal([2, 3], await NumbersUpToAsync(client, 3));
        await group.SeekAsync(new() { Beginning = true });
        Assert.Equal([1, 2, 3], await NumbersUpToAsync(client, 3));
    }

    [Theory]
    [InlineData("retry")]
    [InlineData("retry all")]
    [InlineData("skip")]
    public async Task Parked_id_continues_after(string remedy)
    {
        using var client = new CairnClient(shared.Cluster.Settings);
        var group = await ParkAsync(client);
        await AssertFailsAsync(Wire.Reason.NotFound, () => group.SkipAsync(_name, 2));
        Assert.False(await group.RetryAsync($"{_name}-good"));
        switch (remedy)
        {
            case "retry":
                Assert.True(await group.RetryAsync(_name));
                break;
            case "retry all":
                Assert.Equal(1, await group.RetryAllAsync());
                break;
            default:
                await group.SkipAsync(_name, 1);
                break;
        }
        List<long> expected = remedy == "skip" ? [2] : [1, 2];
        Assert.Equal(expected, await NumbersUpToAsync(client, 2));
    }

    [Fact]
    public async Task Lost_response_leaves_a_skip_unknown_and_a_deletion_done()
    {
        using var balancer = new Balancer(shared.Cluster.Addresses);
        using var client = new CairnClient(new() { Endpoints = balancer.Address });
        var group = await ParkAsync(client);
        balancer.DropResponses(forever: false);
        var error = await Assert.ThrowsAsync<UnknownOutcomeException>(() => group.SkipAsync(_name, 1));
        Assert.Equal(Wire.Reason.NotFound, error.Failure.Reason);
        Assert.Equal([2], await NumbersUpToAsync(client, 2));

        balancer.DropResponses(forever: false);
        await group.DeleteAsync();
        await AssertFailsAsync(Wire.Reason.NotFound, () => group.DescribeAsync());
    }

    [Fact]
    public async Task Change_that_reached_no_node_is_known_to_have_failed()
    {
        await using var cluster = await TestCluster.StartAsync(nodes: 1);
        using var client = new CairnClient(cluster.Settings with { Timeout = TimeSpan.FromSeconds(2) });
        await client.StatusAsync();
        await cluster.KillAllAsync();
        await Assert.ThrowsAsync<CairnException>(() => client.CheckReadyAsync(TimeSpan.FromMilliseconds(500)));
        await AssertFailsAsync(Wire.Reason.Unavailable, () => client.Group(_name).CreateAsync());
    }

    [Fact]
    public async Task Member_warns_once_for_each_pause_even_if_it_joins_again()
    {
        var warnings = new ConcurrentQueue<string>();
        using var client = new CairnClient(shared.Cluster.Settings, warnings.Enqueue);
        var group = client.Group(_name);
        await group.CreateAsync(new() { PersistenceIdPrefix = _name });
        await group.PauseAsync();
        await client.WriteAsync(Requests.Write(_name, 1));
        await using var member = client.ConsumeAsync(new() { Group = _name }).GetAsyncEnumerator();
        var next = member.MoveNextAsync().AsTask();
        await Eventually.HoldsAsync("the member warns", () => !warnings.IsEmpty);
        await group.SeekAsync(new() { Beginning = true });
        await Eventually.HoldsAsync("the member is back", async () => (await group.DescribeAsync()).Members.Count == 1);
        await group.ResumeAsync();
        Assert.True(await next.WaitAsync(Eventually.Deadline));
        Assert.Contains("An operator has paused the group", Assert.Single(warnings));

        // Nothing asks for a batch now.
        await group.PauseAsync();
        await Eventually.HoldsAsync("the member warns again", () => warnings.Count == 2);
    }

    private static async Task AssertFailsAsync(Wire.Reason reason, Func<Task> call) =>
        Assert.Equal(reason, (await Assert.ThrowsAsync<CairnException>(call)).Failure.Reason);

    /// <summary>Creates a group in which the id with its name is parked at the first of two events.</summary>
    private async Task<GroupHandle> ParkAsync(CairnClient client)
    {
        var group = client.Group(_name);
        await group.CreateAsync(new() { PersistenceIdPrefix = _name, AttemptsMax = 1 });
        await client.WriteAsync(Requests.Write(_name, 1));
        await client.WriteAsync(Requests.Write(_name, 2));
        using var leave = new CancellationTokenSource();
        var member = Task.Run(async () =>
        {
            await foreach (var batch in client.ConsumeAsync(new() { Group = _name }, leave.Token))
            {
                if (batch.Events.Any(item => item.PersistenceId == _name))
                {
                    batch.Fail("poison");
                }
                else
                {
                    batch.Ack();
                }
            }
        });
        var written = 0;
        await Eventually.HoldsAsync("the id is parked", async () =>
        {
            await client.WriteAsync(Requests.Write($"{_name}-good", ++written));
            return (await group.DescribeAsync()).Parked.Count > 0;
        });
        await leave.CancelAsync();
        await Assert.ThrowsAnyAsync<OperationCanceledException>(() => member);
        return group;
    }

    /// <summary>Acknowledges batches until the id with the group's name reaches <paramref name="last"/>, and returns its numbers.</summary>
    private async Task<List<long>> NumbersUpToAsync(CairnClient client, long last)
    {
        using var deadline = new CancellationTokenSource(Eventually.Deadline);
        var numbers = new List<long>();
        await foreach (var batch in client.ConsumeAsync(new() { Group = _name }, deadline.Token))
        {
            numbers.AddRange(batch.Events.Where(item => item.PersistenceId == _name).Select(item => item.Stored.Event.SequenceNumber));
            batch.Ack();
            if (numbers.Contains(last))
            {
                break;
            }
        }
        return numbers;
    }
}

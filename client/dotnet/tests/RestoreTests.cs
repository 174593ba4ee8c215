using Akka.Persistence.Cairn.Query;
using Akka.Persistence.Query;
using Akka.Streams.Dsl;

namespace Cairn.Tests;

public sealed class RestoreTests(ITestOutputHelper output)
{
    [Fact]
    public async Task Projection_sees_each_event_once_across_a_restore()
    {
        await using var original = await TestCluster.StartAsync(nodes: 1);
        var (lower, upper, archive) = (Ids.InHalf(0), Ids.InHalf(1), Path.Combine(original.Directory, "archive"));
        var (behind, ahead) = (new Projection(), new Projection());
        using (var plugins = new PluginTest(original.Endpoints, output))
        {
            await plugins.WriteAsync(lower, 1, "a", "b");
            await plugins.WriteAsync(upper, 1, "c");
            await original.RunAsync("backup", "create", "--to", archive);
            await plugins.WriteAsync(upper, 2, "lost", "lost");
            await behind.RunAsync(plugins, rows: 2);
            await ahead.RunAsync(plugins, rows: 5);
        }

        await using var restored = await TestCluster.RestoreAsync(archive);
        using var after = new PluginTest(restored.Endpoints, output);
        await after.SendAsync(PluginTest.Atomic(lower, "restarted", 3, "d", "e", "f"));
        var refusal = await Assert.ThrowsAsync<InvalidOffsetException>(() => ahead.RunAsync(after, rows: 6));
        Assert.Contains($"continue from offset {refusal.RewindTo}", refusal.Message);
        ahead.Rewind((Sequence)refusal.RewindTo!);
        foreach (var projection in new[] { behind, ahead })
        {
            await projection.RunAsync(after, rows: 6);
            projection.AssertSawEachEventOnce(new Dictionary<string, int> { [lower] = 5, [upper] = 1 });
        }
    }

    [Fact]
    public async Task Two_restores_of_one_archive_refuse_each_others_offsets()
    {
        await using var original = await TestCluster.StartAsync(nodes: 1);
        var archive = Path.Combine(original.Directory, "archive");
        await original.RunAsync("backup", "create", "--to", archive);
        await using var first = await TestCluster.RestoreAsync(archive);
        using var one = new PluginTest(first.Endpoints, output);
        var offset = await NewOffsetAsync(one);

        // One pair of cluster ids in 2,048 has the same hash.
        for (var attempt = 0; attempt < 3; attempt++)
        {
            await using var second = await TestCluster.RestoreAsync(archive);
            using var other = new PluginTest(second.Endpoints, output);
            if (await NewOffsetAsync(other) is var otherOffset && !otherOffset.Equals(offset))
            {
                foreach (var (plugins, foreign) in new[] { (one, otherOffset), (other, offset) })
                {
                    var refusal = await Assert.ThrowsAsync<InvalidOffsetException>(
                        () => plugins.AllAsync(plugins.Queries.AllEvents(foreign)));
                    Assert.Contains("another cluster", refusal.Message);
                }
                return;
            }
        }
        Assert.Fail("Restored clusters emit the same offsets");
    }

    [Fact]
    public async Task Restore_pauses_a_group_and_gives_new_events_higher_keys()
    {
        await using var original = await TestCluster.StartAsync(nodes: 1);
        var archive = Path.Combine(original.Directory, "archive");
        using var before = new PluginTest(original.Endpoints, output);
        await before.Queries.Group("totals").CreateAsync();
        await before.WriteAsync("id", 1, "kept");
        await original.RunAsync("backup", "create", "--to", archive);
        await before.WriteAsync("id", 2, "lost", "lost");
        var old = await KeysAsync(before, 3);

        await using var restored = await TestCluster.RestoreAsync(archive);
        using var after = new PluginTest(restored.Endpoints, output);
        await after.SendAsync(PluginTest.Atomic("id", "restarted", 2, "new"));
        var paused = await after.Queries.Group("totals").DescribeAsync();
        Assert.Equal((Wire.GroupState.Paused, Wire.PauseReason.Restore), (paused.State, paused.PauseReason));
        await after.Queries.Group("totals").ResumeAsync();
        var keys = await KeysAsync(after, 2);
        Assert.Equal(old[0], keys[0]);
        Assert.True(old[0] < old[1] && old[2] < keys[1] && old[2].Position > keys[1].Position, string.Join(", ", old.Concat(keys)));
    }

    private static async Task<EventKey[]> KeysAsync(PluginTest plugins, int count)
    {
        var keys = plugins.Queries.Consume("totals").SelectMany(batch =>
        {
            batch.Ack();
            return batch.Events.Select(item => item.Key);
        });
        return [.. await plugins.AllAsync(keys.Take(count))];
    }

    private static async Task<Offset> NewOffsetAsync(PluginTest plugins)
    {
        await plugins.WriteAsync("id", 1, "a");
        return (await plugins.AllAsync(plugins.Queries.CurrentAllEvents())).Single().Offset;
    }
}

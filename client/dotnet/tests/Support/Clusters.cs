namespace Cairn.Tests.Support;

/// <summary>A cluster that the tests of one class share.</summary>
public abstract class SharedCluster(int? shards) : IAsyncLifetime
{
    public TestCluster Cluster { get; private set; } = null!;

    public async Task InitializeAsync() => Cluster = await TestCluster.StartAsync(nodes: 1, shards);

    public async Task DisposeAsync() => await Cluster.DisposeAsync();
}

public sealed class DefaultCluster() : SharedCluster(null);

public sealed class TwoShards() : SharedCluster(2);

public static class Ids
{
    /// <summary>A new id in the lower (0) or upper (1) half of the slices, which are different shards in a cluster of two.</summary>
    public static string InHalf(int half, string prefix = "id-")
    {
        while (true)
        {
            var id = $"{prefix}{Guid.NewGuid():N}";
            if (Math.Abs(id.Aggregate(0, (hash, unit) => unchecked((31 * hash) + unit)) % 1024) / 512 == half)
            {
                return id;
            }
        }
    }
}

using System.Collections.Concurrent;
using Akka.Cluster.Hosting;
using Akka.Cluster.Sharding;
using Akka.Hosting;
using Akka.Persistence.Cairn.Hosting;
using Akka.Remote.Hosting;
using Microsoft.Extensions.DependencyInjection;

namespace Cairn.Tests;

public sealed class ShardingTests(SecuredCluster secured) : IClassFixture<SecuredCluster>
{
    private readonly ConcurrentDictionary<string, int> _starts = [];

    [Theory]
    [InlineData(StateStoreMode.DData)]
    [InlineData(StateStoreMode.Persistence)]
    public async Task Remembered_entities_survive_a_killed_leader_and_a_restart(StateStoreMode mode)
    {
        await secured.Cluster.RestartStoppedNodesAsync();
        var ids = Enumerable.Range(0, 40).Select(index => $"{mode}-{index}").ToList();
        await using (var application = await StartAsync(mode))
        {
            await Task.WhenAll(ids[..20].Select(id => AskAsync<int>(application, id, Counter.Round)));
            await secured.Cluster.KillLeaderAsync();
            await Task.WhenAll(ids.Select(id => AskAsync<int>(application, id, Counter.Round)));
            Assert.All(ids, id => Assert.Equal(1, _starts[id]));
        }

        _starts.Clear();
        await using var restarted = await StartAsync(mode);
        await Eventually.HoldsAsync("every entity has started without a message", () => ids.All(_starts.ContainsKey));
        var states = await Task.WhenAll(ids.Select(id => AskAsync<int[]>(restarted, id, Counter.Read)));
        Assert.All(states, (numbers, index) => Assert.Equal(Enumerable.Range(0, index < 20 ? 12 : 6), numbers));
    }

    private static Task<T> AskAsync<T>(Application application, string id, string command) =>
        application.Services.GetRequiredService<ActorRegistry>().Get<Counter>().Ask<T>(new ShardingEnvelope(id, command));

    private async Task<Application> StartAsync(StateStoreMode mode)
    {
        var client = new CairnClientOptions { Endpoints = secured.Cluster.Endpoints, CaFile = secured.Anonymous.CaFile, Token = "fixed" };
        var (journal, snapshots) = (new CairnJournalOptions { Client = client }, new CairnSnapshotOptions { Client = client });
        var sharding = new ShardOptions
        {
            StateStoreMode = mode,
            RememberEntities = true,
            RememberEntitiesStore = RememberEntitiesStore.Eventsourced,
            JournalOptions = journal,
            SnapshotOptions = snapshots,
        };
        var application = await Application.StartAsync(akka => akka
            // Makes sharding save and delete snapshots and events too.
            .AddHocon("akka.cluster.sharding { snapshot-after = 3, keep-nr-of-batches = 0 }", HoconAddMode.Prepend)
            .AddHocon("akka.cluster.sharding { updating-state-timeout = 20s, waiting-for-state-timeout = 20s }", HoconAddMode.Prepend)
            .WithCairnPersistence(journal, snapshots)
            .WithRemoting("127.0.0.1", 0)
            .WithClustering()
            .WithShardRegion<Counter>($"carts{mode}", NewEntity, HashCodeMessageExtractor.Create(4, _ => null), sharding));
        var cluster = Akka.Cluster.Cluster.Get(application.System);
        await cluster.JoinAsync(cluster.SelfAddress);
        return application;
    }

    private Props NewEntity(string id)
    {
        _starts.AddOrUpdate(id, 1, (_, count) => count + 1);
        return Props.Create(() => new Counter($"cart|{id}"));
    }
}

using Akka.Configuration;
using Akka.Persistence.Cairn.Query;
using Akka.Persistence.Query;
using Grpc.Net.Client;

namespace Cairn.Tests;

/// <summary>Queries that continue from an offset of the plugin whose events were migrated.</summary>
public sealed class ForeignOffsetTests(ITestOutputHelper output)
{
    private const int ByteArraySerializer = 4;
    private static readonly long[] Orderings = [3, 4, 5, 9, 10, 14];

    [Theory]
    [InlineData(1, "sequence")]
    [InlineData(2, "opaque")]
    public async Task Each_old_offset_continues_exactly_or_fails(int shards, string offsetType)
    {
        await using var cluster = await TestCluster.StartAsync(nodes: 1, shards);
        var hocon = $"{CairnReadJournal.Identifier}.offset-type = {offsetType}";
        using var plugins = new PluginTest(cluster.Endpoints, output, hocon);
        Assert.Contains("cairn migrate offsets --offset 4", await RefusalAsync(plugins, 4));

        await MigrateAsync(cluster, "old");
        foreach (var offset in new long[] { 1, 4, 7, 10, 14 })
        {
            Assert.Equal(Orderings.Where(ordering => ordering > offset), await ContinueAsync(plugins, offset));
        }
        Assert.Contains("only up to 14", await RefusalAsync(plugins, 15));

        await MigrateAsync(cluster, "other");
        Assert.Matches("\"old\", \"other\".*offset-source", await RefusalAsync(plugins, 4));
        using var named = new PluginTest(cluster.Endpoints, output, $"{hocon}\n{CairnReadJournal.Identifier}.offset-source = other");
        Assert.Equal([10, 14], await ContinueAsync(named, 9));
    }

    [Fact]
    public void Removed_setting_fails_with_the_upgrade_step()
    {
        using var plugins = new PluginTest("localhost:1", output, $"{CairnReadJournal.Identifier}.foreign-offsets-resume-at = 7");
        Assert.Contains("--record-position", Assert.Throws<ConfigurationException>(() => plugins.Queries).Message);
    }

    private static async Task<IEnumerable<long>> ContinueAsync(PluginTest plugins, long offset) =>
        (await plugins.AllAsync(plugins.Queries.CurrentAllEvents(new Sequence(offset)))).Select(item => item.SequenceNr).Order();

    private static async Task<string> RefusalAsync(PluginTest plugins, long offset) =>
        (await Assert.ThrowsAsync<InvalidOffsetException>(() => ContinueAsync(plugins, offset))).Message;

    /// <summary>Each event has a journal of its own, and its ordering as its sequence number.</summary>
    private static async Task MigrateAsync(TestCluster cluster, string name)
    {
        using var channel = GrpcChannel.ForAddress(
            $"http://{cluster.Addresses[0]}", new() { HttpHandler = new SocketsHttpHandler { UseProxy = false } });
        var (sources, source) = (new Wire.Sources.SourcesClient(channel), new Wire.OffsetSource { Name = name });
        foreach (var ordering in Orderings)
        {
            var write = Requests.Write(Ids.InHalf((int)(ordering % 2)), ordering);
            write.After = 0;
            write.AtomicWrites[0].Events[0].Payload.SerializerId = ByteArraySerializer;
            var import = new Wire.ImportRequest { Write = write, Origins = { new Wire.Origin() } };
            await sources.ImportAsync(new() { Import = import, Source = source, Offsets = { ordering } });
        }
        await sources.MarkAsync(new() { Source = source, CopiedTo = Orderings[^1] });
    }
}

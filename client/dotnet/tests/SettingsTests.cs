using Akka.Configuration;
using Akka.Persistence.Cairn;

namespace Cairn.Tests;

public sealed class SettingsTests(DefaultCluster shared, ITestOutputHelper output) : IClassFixture<DefaultCluster>
{
    [Theory]
    [InlineData("cairn.client.endpoints", "[]")]
    [InlineData("cairn.client.endpoints", "\"localhost\"")]
    [InlineData("cairn.client.endpoints", "[\"localhost:99999\"]")]
    [InlineData("cairn.client.endpoints", "\"Host=localhost;Password=secret\"")]
    [InlineData("cairn.client.endpoint", "\"localhost:7101\"")]
    [InlineData("cairn.client.timeout", "15")]
    [InlineData("cairn.client.timeout", "soon")]
    [InlineData("cairn.client.tls", "on")]
    [InlineData("cairn.client.tls.enabled", "maybe")]
    [InlineData("cairn.client.tls.ca", "x")]
    [InlineData("cairn.client.tls.ca-file", "\"/no/such/file\"")]
    [InlineData("cairn.client.tls.ca-file", "\"/dev/zero\"")]
    [InlineData("cairn.client.tls.ca-file", "\"-----BEGIN PRIVATE KEY-----\\nsecret\"")]
    [InlineData("cairn.client.tls.server-name", "\"name:7101\"")]
    [InlineData("cairn.client.token", "secret")]
    [InlineData("cairn.client.token", "[secret]")]
    [InlineData("akka.persistence.journal.cairn.client.token", "secret")]
    [InlineData("akka.persistence.journal.cairn.client.timeout", "2d")]
    [InlineData("akka.persistence.journal.cairn.endpoints", "\"localhost:7101\"")]
    [InlineData("akka.persistence.journal.cairn.permanent-delete", "never")]
    [InlineData("akka.persistence.journal.cairn.serializer", "hyperoin")]
    [InlineData("akka.persistence.snapshot-store.cairn.client.token-file", "\"/no/such/file\"")]
    public async Task Bad_setting_stops_the_plugin_and_names_its_key(string key, string value)
    {
        using var plugins = new PluginTest(shared.Cluster.Endpoints, output, $"{key} = {value}");
        plugins.Sys.EventStream.Subscribe(plugins.TestActor, typeof(Akka.Event.Error));
        var plugin = key.Contains("snapshot-store") ? plugins.Snapshots : plugins.Journal;
        var logged = await plugins.ExpectMsgAsync<Akka.Event.Error>();
        Assert.StartsWith($"Invalid setting {key}: ", logged.Cause.GetBaseException().Message);
        Assert.DoesNotContain("secret", logged.ToString());
        await plugin.WatchAsync();
    }

    [Theory]
    [InlineData("offset-type", "long")]
    [InlineData("offset-source", "[a, b]")]
    [InlineData("write-plugin", "akka.persistence.journal.carin")]
    [InlineData("refresh-interval", "1s")]
    [InlineData("client.timeout", "0")]
    public void Bad_setting_of_the_read_journal_names_its_key(string key, string value)
    {
        using var plugins = new PluginTest(shared.Cluster.Endpoints, output, $"akka.persistence.query.journal.cairn.{key} = {value}");
        var error = Assert.Throws<ConfigurationException>(() => plugins.Queries);
        Assert.StartsWith($"Invalid setting akka.persistence.query.journal.cairn.{key}: ", error.Message);
    }

    [Fact]
    public async Task Listed_journal_reports_a_bad_setting_when_the_system_starts()
    {
        using var plugins = new PluginTest("bad", output, """
            akka.extensions = [
              "Akka.Persistence.Cairn.CairnPersistence, Akka.Persistence.Cairn"
              "Akka.Persistence.Persistence, Akka.Persistence"
            ]
            akka.persistence.journal.auto-start-journals = ["akka.persistence.journal.cairn"]
            """);
        Assert.True(plugins.Sys.HasExtension<Akka.Persistence.PersistenceExtension>());
        await plugins.Journal.WatchAsync().WaitAsync(Eventually.Deadline);
    }

    [Fact]
    public void Nearest_section_wins_over_the_shared_one_and_the_variables()
    {
        var variables = new Dictionary<string, string>
        {
            ["CAIRN_ENDPOINTS"] = "variable:1",
            ["CAIRN_TLS_CA"] = "variable.crt",
            ["CAIRN_TLS_SERVER_NAME"] = "variable",
            ["CAIRN_TOKEN_FILE"] = "variable.token",
        };
        ClientSettings Read(Config root) => new ClientConfig(root, [Section.Of(root, "plugin")], variables.GetValueOrDefault).Settings();

        var fromVariables =
            new ClientSettings { Endpoints = "variable:1", CaFile = "variable.crt", ServerName = "variable", TokenFile = "variable.token" };
        Assert.Equal(fromVariables, Read("plugin.class = x"));
        Assert.Equal(
            fromVariables with
            {
                Endpoints =
                "a:1,b:2",
                Timeout = TimeSpan.FromSeconds(2),
                ServerName = null,
                TokenFile = null,
                Token = "own"
            },
            Read("""
                cairn.client { endpoints = "shared:1", timeout = 2s, token-file = shared.token }
                plugin.client { endpoints = ["a:1", "b:2"], token = own, tls.server-name = "" }
                """));
    }

    [Fact]
    public async Task Plugin_works_with_only_its_class_and_warns_of_the_breaker()
    {
        using var plugins = new PluginTest(shared.Cluster.Endpoints, output, """
            akka.extensions = [ "Akka.Persistence.Persistence, Akka.Persistence" ]
            akka.persistence.journal.cairn.class = "Akka.Persistence.Cairn.Journal.CairnJournal, Akka.Persistence.Cairn"
            """);
        var id = Ids.InHalf(0);
        await plugins.EventFilter.Warning(contains: "akka.extensions").ExpectOneAsync(() => plugins.WriteAsync(id, 1, "a"));
        Assert.Equal(["a"], await plugins.EventsAsync(plugins.Queries.CurrentEventsByPersistenceId(id, 0, 1)));
    }
}

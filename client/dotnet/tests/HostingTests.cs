using Akka.Configuration;
using Akka.Hosting;
using Akka.Persistence.Cairn;
using Akka.Persistence.Cairn.Hosting;
using Akka.Persistence.Cairn.Query;
using Akka.Persistence.Hosting;
using Akka.Persistence.Journal;
using Akka.Persistence.Query;
using Akka.Streams;
using Akka.Streams.Dsl;
using Microsoft.Extensions.DependencyInjection;
using Microsoft.Extensions.Diagnostics.HealthChecks;

namespace Cairn.Tests;

public sealed class HostingTests
{
    [Fact]
    public async Task One_call_adds_the_plugins_with_their_adapters_and_health_checks()
    {
        await using var cluster = await TestCluster.StartAsync(nodes: 1);
        await using var application = await Application.StartAsync(akka => akka.WithCairnPersistence(
            cluster.Endpoints,
            journalBuilder: journal =>
                journal.AddReadEventAdapter<Negate>("negate", [typeof(int)]).WithHealthCheck().WithConnectivityCheck(),
            snapshotBuilder: snapshots => snapshots.WithHealthCheck().WithConnectivityCheck(),
            pluginIdentifier: "orders"));
        await application.System.ActorOf(Props.Create(() => new Counter("id"))).Ask<int>(Counter.Round);
        var events = await application.System.ReadJournalFor<CairnReadJournal>("akka.persistence.query.journal.orders")
            .CurrentEventsByTag("numbers").RunWith(Sink.Seq<EventEnvelope>(), application.System.Materializer());
        Assert.Equal([0, -1, -2, -3, -4, -5], events.Select(item => item.Event));
        Assert.Equal(100, application.System.Settings.Config.GetInt("akka.persistence.snapshot-store.orders.circuit-breaker.max-failures"));

        var health = application.Services.GetRequiredService<HealthCheckService>();
        var report = await health.CheckHealthAsync();
        Assert.Equal((HealthStatus.Healthy, 4), (report.Status, report.Entries.Count));
        await cluster.KillAllAsync();
        var unhealthy = (await health.CheckHealthAsync()).Entries.Where(entry => entry.Value.Status == HealthStatus.Unhealthy).ToList();
        Assert.Equal(
            ["akka.persistence.journal.orders.connectivity", "akka.persistence.snapshot-store.orders.connectivity"],
            unhealthy.Select(entry => entry.Key).Order());
        Assert.Contains(cluster.Endpoints, unhealthy[0].Value.Description);
    }

    [Theory]
    [InlineData(PersistenceMode.Journal, "akka.persistence.journal.cairn.client.endpoints")]
    [InlineData(PersistenceMode.SnapshotStore, "akka.persistence.snapshot-store.cairn.client.endpoints")]
    public async Task Bad_option_fails_the_start_of_the_host(PersistenceMode mode, string key)
    {
        var error = await Assert.ThrowsAsync<ConfigurationException>(
            () => Application.StartAsync(akka => akka.WithCairnPersistence("localhost", mode)));
        Assert.Contains(key, error.Message);
    }

    [Fact]
    public async Task Unset_options_leave_the_values_of_HOCON()
    {
        string[] keys = [$"{CairnPersistence.JournalId}.serializer", $"{CairnPersistence.SnapshotStoreId}.serializer"];
        await using var application = await Application.StartAsync(akka => akka
            .AddHocon($"{keys[0]} = json, {keys[1]} = json, {CairnPersistence.JournalId}.permanent-delete = off", HoconAddMode.Prepend)
            .WithCairnPersistence("127.0.0.1:1"));
        Assert.Equal(["json", "json"], keys.Select(key => application.System.Settings.Config.GetString(key)));
        Assert.False(StoreSettings.OfJournal(application.System, CairnPersistence.JournalId).PermanentDelete);
    }

    [Fact]
    public void Options_reach_the_settings_as_text()
    {
        const string Text = "C:\\temp\\new ü \"${x}\" # }\n y = z";
        var client = new CairnClientOptions
        {
            Endpoints = "a:1,b:2",
            Timeout = TimeSpan.FromSeconds(2.5),
            Tls = true,
            CaFile = $"ca {Text}",
            CertFile = $"cert {Text}",
            KeyFile = $"key {Text}",
            ServerName = "name",
            TokenFile = $"file {Text}",
            Token = "a+b/c=",
            AllowPlaintextToken = true,
        };
        var options = new CairnJournalOptions
        {
            Client =
            client,
            PermanentDelete = false,
            OffsetType = OffsetType.Opaque,
            OffsetSource = "old"
        };
        var config = options.ToConfig();
        var settings = new ClientConfig(config, [Section.Of(config, options.PluginId)], _ => null).Settings();
        Assert.Equivalent(client, settings);
        Assert.False(config.GetBoolean($"{options.PluginId}.permanent-delete", true));
        var query = config.GetConfig(CairnReadJournal.Identifier);
        Assert.Equal(("opaque", "old"), (query.GetString("offset-type"), query.GetString("offset-source")));
    }

    private sealed class Negate : IReadEventAdapter
    {
        public IEventSequence FromJournal(object evt, string manifest) => EventSequence.Single(-(int)evt);
    }
}

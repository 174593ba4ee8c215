using System.Globalization;
using System.Text.Json;
using Akka.Configuration;
using Akka.Persistence;
using Akka.Persistence.Query;
using Akka.Persistence.Sql;
using Akka.Persistence.Sql.Query;
using Akka.Streams;
using Akka.Streams.Dsl;

namespace Cairn.Tests;

/// <summary>Follows the migration steps of the manual, from the real SQL plugin on PostgreSQL.</summary>
[Trait("Category", "Slow")]
public sealed class MigrationTests(ITestOutputHelper output)
{
    private static readonly string[] Ids = ["cart-1", "größe", "cart-3"];

    [Theory]
    [InlineData("default", "TagTable")]
    [InlineData("postgresql", "Csv")]
    public async Task Actors_and_their_projection_continue_after_two_runs(string mapping, string tags)
    {
        await using var postgres = await Postgres.StartAsync();
        await using var cluster = await TestCluster.StartAsync(nodes: 1);
        var sql = ActorSystem.Create("sql", SqlPlugins(postgres, mapping, tags));
        var counters = Ids.Select(id => sql.ActorOf(Props.Create(() => new Counter(id)))).ToArray();
        await CountAsync(counters, rounds: 6);
        await cluster.RunAsync("migrate", "postgres", postgres.Url);
        await CountAsync(counters, rounds: 6);
        var query = sql.ReadJournalFor<SqlReadJournal>(SqlReadJournal.Identifier).EventsByTag("numbers", Offset.NoOffset());
        var all = await query.Take(Ids.Length * 72).RunWith(Sink.Seq<EventEnvelope>(), sql.Materializer()).WaitAsync(Eventually.Deadline);
        await sql.Terminate();
        await cluster.RunAsync("migrate", "postgres", postgres.Url);

        using var cairn = new PluginTest(cluster.Endpoints, output);
        var stored = $"{((Sequence)all[149].Offset).Value}";
        using var converted = JsonDocument.Parse(await cluster.RunAsync("-o", "json", "migrate", "offsets", postgres.Url, "--offset", stored));
        var offset = long.Parse(converted.RootElement.GetProperty("akka_net_sequence").GetString()!, CultureInfo.InvariantCulture);
        var rest = await cairn.AllAsync(cairn.Queries.CurrentEventsByTag("numbers", new Sequence(offset)));
        Assert.Equal(all.Skip(150).Select(Facts), rest.Select(Facts));
        var fromOldOffset = await cairn.AllAsync(cairn.Queries.CurrentEventsByTag("numbers", all[149].Offset));
        Assert.Equal(rest.Select(Facts), fromOldOffset.Select(Facts));
        foreach (var id in Ids)
        {
            var counter = cairn.Sys.ActorOf(Props.Create(() => new Counter(id)));
            Assert.Equal(Enumerable.Range(0, 72), await counter.Ask<int[]>(Counter.Read));
            Assert.Equal(78, await counter.Ask<int>(Counter.Round));
            cairn.Snapshots.Tell(new LoadSnapshot(id, SnapshotSelectionCriteria.Latest, PluginTest.Max), cairn.TestActor);
            Assert.Equal(60, (await cairn.ExpectMsgAsync<LoadSnapshotResult>()).Snapshot.Metadata.SequenceNr);
        }
    }

    private static (string, long, object, long) Facts(EventEnvelope item) =>
        (item.PersistenceId, item.SequenceNr, item.Event, item.Timestamp / TimeSpan.TicksPerMicrosecond);

    private static async Task CountAsync(IActorRef[] counters, int rounds)
    {
        for (var round = 0; round < rounds; round++)
        {
            await Task.WhenAll(counters.Select(counter => counter.Ask<int>(Counter.Round, Eventually.Deadline)));
        }
    }

    private static Config SqlPlugins(Postgres postgres, string mapping, string tags)
    {
        var section = $"""
            connection-string = "{postgres.ConnectionString}"
            provider-name = "PostgreSQL.15"
            auto-initialize = true
            table-mapping = {mapping}
            tag-write-mode = {tags}
            tag-read-mode = {tags}
            """;
        return ConfigurationFactory.ParseString($$"""
            akka.loglevel = WARNING
            akka.persistence.journal.plugin = akka.persistence.journal.sql
            akka.persistence.snapshot-store.plugin = akka.persistence.snapshot-store.sql
            akka.persistence.journal.sql {
              {{section}}
            }
            akka.persistence.snapshot-store.sql {
              {{section}}
            }
            akka.persistence.query.journal.sql {
              {{section}}
            }
            """).WithFallback(SqlPersistence.DefaultConfiguration);
    }
}

// Compares Cairn with Akka.Persistence.Sql on PostgreSQL and with the in-memory journal. ops/docs/performance.md has the method.
// Arguments, all optional: actors (1000), rounds (3), and journals separated by commas (cairn,sql,memory).
// With `features ENDPOINTS JOURNALS`, it runs the steps of Features instead.
using System.Globalization;
using Akka.Actor;
using Akka.Configuration;
using Akka.Persistence.Cairn;
using Akka.Persistence.Sql;
using Cairn.Bench;
using Cairn.Testing;

CultureInfo.DefaultThreadCurrentCulture = CultureInfo.InvariantCulture;
if (args is ["features", var endpoints, var count])
{
    using var features = ActorSystem.Create("features", CairnPlugins(endpoints));
    await new Features(features, int.Parse(count, CultureInfo.InvariantCulture)).ServeAsync();
    return;
}
var actors = int.Parse(args.ElementAtOrDefault(0) ?? "1000", CultureInfo.InvariantCulture);
var rounds = int.Parse(args.ElementAtOrDefault(1) ?? "3", CultureInfo.InvariantCulture);
var journals = (args.ElementAtOrDefault(2) ?? "cairn,sql,memory").Split(',');

Console.WriteLine($"| Round | Journal | {actors:N0} actors, events/s | Client CPU, µs/event | Recovery, events/s | One actor, events/s |");
Console.WriteLine("|---|---|---:|---:|---:|---:|");
for (var round = 1; round <= rounds; round++)
{
    // The order alternates, so that no journal always meets a cold process.
    foreach (var journal in round % 2 == 1 ? journals : Enumerable.Reverse(journals))
    {
        await using var cairn = journal == "cairn" ? await TestCluster.StartAsync(nodes: 3) : null;
        await using var postgres = journal == "sql" ? await Postgres.StartAsync() : null;
        var config = journal switch
        {
            "cairn" => CairnPlugins(cairn!.Endpoints),
            "sql" => Plugins("sql", $"""
                connection-string = "{postgres!.ConnectionString}"
                provider-name = "PostgreSQL.15"
                auto-initialize = true
                tag-write-mode = Csv
                batch-size = 500
                parallelism = 2
                """).WithFallback(SqlPersistence.DefaultConfiguration),
            "memory" => Plugins("inmem", ""),
            _ => throw new ArgumentException($"There is no journal {journal}; choose from cairn, sql and memory"),
        };
        var system = ActorSystem.Create("bench", config);
        var workload = new Workload(system, actors, warmUp: TimeSpan.FromSeconds(12), duration: TimeSpan.FromSeconds(10));
        var brief = new Workload(system, actors, warmUp: TimeSpan.FromSeconds(4), duration: TimeSpan.FromSeconds(4));
        var recovery = await brief.RecoverAsync("recovered");
        var one = await brief.PersistAsync("one", 1);
        var many = await workload.PersistAsync("many", actors);
        await system.Terminate();
        Console.WriteLine($"| {round} | {journal} | {many.Rate:N0} | {many.CpuMicros:F1} | {recovery:N0} | {one.Rate:N0} |");
    }
}

static Config CairnPlugins(string endpoints) =>
    Plugins("cairn", "", $"cairn.client.endpoints = \"{endpoints}\"").WithFallback(CairnPersistence.DefaultConfiguration);

static Config Plugins(string name, string section, string other = "") => $$"""
    akka.loglevel = WARNING
    akka.persistence.journal.plugin = akka.persistence.journal.{{name}}
    akka.persistence.snapshot-store.plugin = akka.persistence.snapshot-store.{{name}}
    akka.persistence.journal.{{name}} {
      {{section}}
    }
    akka.persistence.snapshot-store.{{name}} {
      {{section}}
    }
    {{other}}
    """;

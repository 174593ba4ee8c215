using System.Diagnostics;
using System.Net;
using System.Net.Sockets;
using Npgsql;

namespace Cairn.Testing;

/// <summary>
/// A PostgreSQL primary with two standbys, in a temporary directory. A commit waits for the primary and one standby, which is a majority
/// as in Cairn. Needs <c>pg_config</c> on the path.
/// </summary>
public sealed class Postgres : IAsyncDisposable
{
    private readonly string _directory = Directory.CreateTempSubdirectory("cairn-postgres-").FullName;
    private readonly string _port = FreePort();
    private readonly List<string> _running = [];

    public string ConnectionString => $"Host=127.0.0.1;Port={_port};Username=postgres;GSS Encryption Mode=Disable";

    public string Url => $"postgres://postgres@127.0.0.1:{_port}/postgres";

    public static async Task<Postgres> StartAsync()
    {
        var postgres = new Postgres();
        if (Environment.IsPrivilegedProcess)
        {
            await Processes.RunAsync(new("chown", ["postgres", postgres._directory]));
        }
        await postgres.RunAsync("initdb", "-D", "primary", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-sync");
        await postgres.StartServerAsync("primary", postgres._port);
        foreach (var standby in Enumerable.Range(1, 2).Select(number => $"standby{number}"))
        {
            await postgres.RunAsync(
                "pg_basebackup", "-D", standby, "-h", "127.0.0.1", "-p", postgres._port, "-U", "postgres", "-R", "-c", "fast");
            await postgres.StartServerAsync(standby, FreePort());
        }
        await using var source = NpgsqlDataSource.Create(postgres.ConnectionString);
        await source.CreateCommand("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'").ExecuteNonQueryAsync();
        await source.CreateCommand("SELECT pg_reload_conf()").ExecuteNonQueryAsync();
        await Eventually.HoldsAsync("the standbys are synchronous", async () =>
            await source.CreateCommand("SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'").ExecuteScalarAsync() is 2L);
        return postgres;
    }

    public async ValueTask DisposeAsync()
    {
        foreach (var name in _running)
        {
            await RunAsync("pg_ctl", "-D", name, "-m", "immediate", "stop");
        }
        Directory.Delete(_directory, recursive: true);
    }

    private static string FreePort()
    {
        using var listener = new TcpListener(IPAddress.Loopback, 0);
        listener.Start();
        return $"{((IPEndPoint)listener.LocalEndpoint).Port}";
    }

    private async Task StartServerAsync(string name, string port)
    {
        await RunAsync("pg_ctl", "-D", name, "-l", $"{name}.log", "-w", "-o", $"-h 127.0.0.1 -k '' -p {port}", "start");
        _running.Add(name);
    }

    private async Task RunAsync(string program, params string[] arguments)
    {
        var path = Path.Combine((await Processes.RunAsync(new("pg_config", "--bindir"))).Trim(), program);
        // PostgreSQL refuses to run as root.
        var command = Environment.IsPrivilegedProcess
            ? new ProcessStartInfo("runuser", ["-u", "postgres", "--", path, .. arguments])
            : new ProcessStartInfo(path, arguments);
        command.WorkingDirectory = _directory;
        await Processes.RunAsync(command);
    }
}

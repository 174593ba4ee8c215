using System.Diagnostics;
using System.Net;
using System.Net.Sockets;
using System.Reflection;
using Cairn.Api.V1;
using Cairn.Client;

namespace Cairn.Testing;

/// <summary>
/// <c>cairn node</c> processes on free loopback ports, with node ids from 1. The variable <c>CAIRN</c> names the program. Without it, cargo
/// builds the one of the checkout.
/// </summary>
public sealed class TestCluster : IAsyncDisposable
{
    private const string EndpointsMarker = "CAIRN_ENDPOINTS=";

    public static readonly string Checkout =
        typeof(TestCluster).Assembly.GetCustomAttributes<AssemblyMetadataAttribute>().Single(item => item.Key == "Checkout").Value!;

    public static readonly Lazy<Task<string>> Binary = new(FindBinaryAsync);

    private readonly Process?[] _nodes;
    private readonly List<UdpClient> _reservations;
    private IReadOnlyDictionary<string, string> _variables = new Dictionary<string, string>();

    private TestCluster(string directory, string[] addresses)
    {
        (Directory, Addresses) = (directory, addresses);
        _nodes = new Process[addresses.Length];
        Settings = new ClientSettings { Endpoints = Endpoints };
        // `cairn dev --free-ports` skips a block of 32 ports whose last one has a UDP socket.
        var lastPorts = addresses.Select(address => IPEndPoint.Parse(address).Port | 31).Distinct();
        _reservations = [.. lastPorts.Select(port => new UdpClient(new IPEndPoint(IPAddress.Loopback, port)))];
    }

    public string Directory { get; }

    /// <summary>The client addresses, in the order of the node ids.</summary>
    public IReadOnlyList<string> Addresses { get; }

    public string Endpoints => string.Join(',', Addresses);

    /// <summary>Settings with which a client may ask for the status.</summary>
    public ClientSettings Settings { get; private set; }

    private IEnumerable<int> NodeIds => Enumerable.Range(1, _nodes.Length);

    /// <summary>Starts a new cluster, with the default number of shards unless one is given, and waits until it is ready.</summary>
    public static async Task<TestCluster> StartAsync(int nodes, int? shards = null)
    {
        var cluster = await LayOutAsync(nodes, shards);
        await cluster.RestartStoppedNodesAsync();
        return cluster;
    }

    /// <summary>Starts a new cluster of one node from a backup.</summary>
    public static async Task<TestCluster> RestoreAsync(string archive)
    {
        var cluster = await LayOutAsync(1, null);
        System.IO.Directory.Delete(Path.Combine(cluster.Directory, "node-1"), recursive: true);
        var report = System.Text.Json.Nodes.JsonNode.Parse(
            await cluster.RunAsync("restore", "--from", archive, "--config", cluster.ConfigOf(1), "-o", "json"))!;
        await cluster.RestartWithAsync(
            new Dictionary<string, string> { ["CAIRN_CLUSTER__ID"] = (string)report["cluster_id"]! }, cluster.Settings);
        return cluster;
    }

    /// <summary>Runs a command of the CLI against this cluster, and returns its output.</summary>
    public async Task<string> RunAsync(params string[] arguments)
    {
        var command = Command(await Binary.Value, arguments);
        command.Environment["CAIRN_ENDPOINTS"] = Endpoints;
        return await Processes.RunAsync(command);
    }

    /// <summary>Restarts every node with these variables, such as <c>CAIRN_AUTH__FILE</c>.</summary>
    public async Task RestartWithAsync(IReadOnlyDictionary<string, string> variables, ClientSettings settings)
    {
        (_variables, Settings) = (variables, settings);
        await KillAllAsync();
        await RestartStoppedNodesAsync();
    }

    /// <summary>Starts every node that is not running, and waits until all are ready.</summary>
    public async Task RestartStoppedNodesAsync()
    {
        foreach (var node in NodeIds.Where(node => _nodes[node - 1] is null))
        {
            await StartNodeAsync(node, _variables);
        }
        foreach (var node in NodeIds)
        {
            await Eventually.HoldsAsync(
                $"node {node} in {Directory} is ready", async () => await StatusAsync(node) is { NotReady.Count: 0 });
        }
    }

    /// <summary>Restarts a node with a secret of its own, so that it serves clients but has no peers.</summary>
    public async Task CutOffAsync(int node)
    {
        await KillAsync(node);
        var variables = new Dictionary<string, string> { ["CAIRN_CLUSTER__SECRET"] = "a secret that no other node of the cluster has" };
        await StartNodeAsync(node, variables);
        await Eventually.HoldsAsync($"node {node} accepts connections", async () =>
        {
            using var probe = new TcpClient();
            var connecting = probe.ConnectAsync(IPEndPoint.Parse(Addresses[node - 1]));
            await connecting.ConfigureAwait(ConfigureAwaitOptions.SuppressThrowing);
            return connecting.IsCompletedSuccessfully;
        });
    }

    /// <summary>The node that leads the first shard.</summary>
    public async Task<int> LeaderAsync()
    {
        var leader = 0;
        await Eventually.HoldsAsync("there is a leader", async () =>
        {
            var statuses = await Task.WhenAll(NodeIds.Where(node => _nodes[node - 1] is not null).Select(StatusAsync));
            leader =
                (int?)statuses.FirstOrDefault(status => status is not null && status.ShardStates[0].Leader == status.NodeId)?.NodeId ?? 0;
            return leader > 0;
        });
        return leader;
    }

    public async Task KillLeaderAsync() => await KillAsync(await LeaderAsync());

    public Task KillAllAsync() => Task.WhenAll(NodeIds.Select(KillAsync));

    public async Task KillAsync(int node)
    {
        using var process = _nodes[node - 1];
        _nodes[node - 1] = null;
        process?.Kill();
        await (process?.WaitForExitAsync() ?? Task.CompletedTask);
    }

    /// <summary>Suspends a node, which then accepts connections and never responds, or lets it continue.</summary>
    public Task SuspendAsync(int node, bool suspended) => Processes.SignalAsync(_nodes[node - 1]!, suspended ? "STOP" : "CONT");

    public async ValueTask DisposeAsync()
    {
        await KillAllAsync();
        _reservations.ForEach(reservation => reservation.Dispose());
        System.IO.Directory.Delete(Directory, recursive: true);
    }

    /// <summary>Lets <c>cairn dev</c> write the settings. It would restart killed nodes, so it does not run them.</summary>
    private static async Task<TestCluster> LayOutAsync(int nodes, int? shards)
    {
        var directory = System.IO.Directory.CreateTempSubdirectory("cairn-dotnet-").FullName;
        string[] count = shards is null ? [] : ["--shards", $"{shards}"];
        var command = Command(await Binary.Value, ["dev", "--free-ports", "--dir", directory, "--nodes", $"{nodes}", .. count]);
        (command.RedirectStandardOutput, command.RedirectStandardError) = (true, true);
        using var dev = Process.Start(command)!;
        var errors = dev.StandardError.ReadToEndAsync();
        while (await dev.StandardOutput.ReadLineAsync() is { } line)
        {
            if (line.Split(EndpointsMarker) is [_, var endpoints])
            {
                var cluster = new TestCluster(directory, endpoints.Split(','));
                await Processes.SignalAsync(dev, "TERM");
                await dev.WaitForExitAsync();
                return cluster;
            }
        }
        throw new InvalidOperationException($"cairn dev did not start: {await errors}");
    }

    private static async Task<string> FindBinaryAsync()
    {
        if (Environment.GetEnvironmentVariable("CAIRN") is { Length: > 0 } given)
        {
            return given;
        }
        await Processes.RunAsync(new("cargo", ["build", "--locked", "-p", "cairn"]) { WorkingDirectory = Checkout });
        return Path.Combine(Checkout, Environment.GetEnvironmentVariable("CARGO_TARGET_DIR") ?? "target", "debug", "cairn");
    }

    private static ProcessStartInfo Command(string program, params string[] arguments)
    {
        var command = new ProcessStartInfo(program, arguments);
        foreach (var name in command.Environment.Keys.Where(name => name.StartsWith("CAIRN_", StringComparison.Ordinal)).ToList())
        {
            command.Environment.Remove(name);
        }
        return command;
    }

    private string ConfigOf(int node) => Path.Combine(Directory, $"node-{node}.toml");

    private async Task StartNodeAsync(int node, IReadOnlyDictionary<string, string> variables)
    {
        var log = Path.Combine(Directory, $"node-{node}.log");
        // The node stops when its standard input closes, so none outlives the tests.
        var command = Command(
            "sh", "-c", "exec \"$@\" >>\"$0\" 2>&1", log, await Binary.Value, "node", "--stop-with-parent", "--config", ConfigOf(node));
        command.RedirectStandardInput = true;
        foreach (var (name, value) in variables)
        {
            command.Environment[name] = value;
        }
        _nodes[node - 1] = Process.Start(command);
    }

    private async Task<StatusResponse?> StatusAsync(int node)
    {
        using var client = new CairnClient(Settings with { Endpoints = Addresses[node - 1], Timeout = TimeSpan.FromSeconds(2) });
        try
        {
            return await client.StatusAsync();
        }
        catch (CairnException)
        {
            return null;
        }
    }
}

using System.Net;
using System.Net.Sockets;

namespace Cairn.Tests.Support;

/// <summary>A TCP load balancer without health checks, which gives each connection to the next node.</summary>
public sealed class Balancer : IDisposable
{
    private readonly TcpListener _listener = new(IPAddress.Loopback, 0);
    private volatile int _dropResponsesBelow;
    private int _connections;

    public Balancer(IReadOnlyList<string> nodes)
    {
        _listener.Start();
        _ = Task.Run(async () =>
        {
            while (true)
            {
                var client = await _listener.AcceptTcpClientAsync();
                var number = Interlocked.Increment(ref _connections) - 1;
                _ = RelayAsync(client, IPEndPoint.Parse(nodes[number % nodes.Count]), number);
            }
        });
    }

    public string Address => _listener.LocalEndpoint.ToString()!;

    /// <summary>Requests still reach the node. Later connections work, unless <paramref name="forever"/> is set.</summary>
    public void DropResponses(bool forever) => _dropResponsesBelow = forever ? int.MaxValue : _connections;

    public void Dispose() => _listener.Dispose();

    private async Task RelayAsync(TcpClient client, IPEndPoint address, int number)
    {
        using (client)
        using (var node = new TcpClient { NoDelay = true })
        {
            client.NoDelay = true;
            await node.ConnectAsync(address);
            await Task.WhenAny(
                client.GetStream().CopyToAsync(node.GetStream()), RespondAsync(node.GetStream(), client.GetStream(), number));
        }
    }

    private async Task RespondAsync(NetworkStream from, NetworkStream to, int number)
    {
        var buffer = new byte[64 << 10];
        while (await from.ReadAsync(buffer) is > 0 and var length)
        {
            await to.WriteAsync(buffer.AsMemory(0, number < _dropResponsesBelow ? 0 : length));
        }
    }
}

using System.Net;
using System.Net.Sockets;
using Cairn.Api.V1;
using Grpc.Core;
using Grpc.Net.Client;

namespace Cairn.Client;

/// <summary>A channel to one endpoint with one set of credentials. It closes when its last user releases it.</summary>
internal sealed class Connection : IDisposable
{
    private readonly GrpcChannel _channel;
    private readonly string? _token;
    private readonly object _gate = new();
    private Pipeline? _commands;
    private Pipeline? _reads;
    private int _users = 1;

    /// <summary>If the endpoint's name has several addresses, <c>round</c> selects the one to try first.</summary>
    public Connection(DnsEndPoint endpoint, int round, ClientSettings settings, Credentials credentials)
    {
        Address = $"{endpoint.Host}:{endpoint.Port}";
        _token = credentials.Token;
        var handler = new SocketsHttpHandler
        {
            ConnectCallback = (_, cancellation) => ConnectAsync(endpoint, round, cancellation),
            SslOptions = credentials.SslOptions(),
            UseProxy = false,
            AllowAutoRedirect = false,
            EnableMultipleHttp2Connections = true,
            InitialHttp2StreamWindowSize = 1 << 20,
            KeepAlivePingDelay = TimeSpan.FromSeconds(10),
            KeepAlivePingTimeout = TimeSpan.FromSeconds(10),
        };
        // The host is only the name to expect in the certificate, because the callback connects.
        var uri = new UriBuilder(settings.UsesTls ? "https" : "http", settings.ServerName ?? endpoint.Host, endpoint.Port).Uri;
        _channel = GrpcChannel.ForAddress(
            uri, new GrpcChannelOptions
            {
                HttpHandler =
                handler,
                DisposeHttpClient = true,
                MaxReceiveMessageSize = Limits.MessageBytesMax
            });
        Journal = new(_channel);
        Snapshots = new(_channel);
        Streams = new(_channel);
        Consumers = new(_channel);
        Sources = new(_channel);
        Cluster = new(_channel);
    }

    public string Address { get; }

    public long CreatedMillis { get; } = Environment.TickCount64;

    public Journal.JournalClient Journal { get; }

    public Snapshots.SnapshotsClient Snapshots { get; }

    public Streams.StreamsClient Streams { get; }

    public Consumers.ConsumersClient Consumers { get; }

    public Sources.SourcesClient Sources { get; }

    public Cluster.ClusterClient Cluster { get; }

    public bool IsReleased => Volatile.Read(ref _users) == 0;

    public Metadata Headers(string? clusterId)
    {
        var headers = new Metadata();
        if (clusterId is not null)
        {
            headers.Add("cairn-cluster-id", clusterId);
        }
        if (_token is not null)
        {
            headers.Add("authorization", $"Bearer {_token}");
        }
        return headers;
    }

    /// <summary>Inline reads have a stream of their own, or the responses to writes would queue behind their events.</summary>
    public Pipeline PipelineFor(bool inlineRead, string? clusterId)
    {
        lock (_gate)
        {
            ref var pipeline = ref inlineRead ? ref _reads : ref _commands;
            if (pipeline is null || pipeline.IsClosed)
            {
                pipeline = new Pipeline(Journal.Pipeline(Headers(clusterId)));
            }
            return pipeline;
        }
    }

    public void Acquire() => Interlocked.Increment(ref _users);

    public void Release()
    {
        if (Interlocked.Decrement(ref _users) == 0)
        {
            Dispose();
        }
    }

    /// <summary>Cancels every call in progress.</summary>
    public void Dispose() => _channel.Dispose();

    private static async ValueTask<Stream> ConnectAsync(DnsEndPoint endpoint, int round, CancellationToken cancellation)
    {
        var addresses = await Dns.GetHostAddressesAsync(endpoint.Host, cancellation).ConfigureAwait(false);
        var first = round % addresses.Length;
        var socket = new Socket(SocketType.Stream, ProtocolType.Tcp) { NoDelay = true };
        try
        {
            await socket.ConnectAsync([.. addresses[first..], .. addresses[..first]], endpoint.Port, cancellation).ConfigureAwait(false);
            return new NetworkStream(socket, ownsSocket: true);
        }
        catch
        {
            socket.Dispose();
            throw;
        }
    }
}

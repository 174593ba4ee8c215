using System.Net;
using Cairn.Api.V1;

namespace Cairn.Client;

/// <summary>
/// The connection in use, and its replacement after a failure or a change of credentials. A replacement is always a new TCP connection,
/// so that a load balancer can choose another node. Calls in progress finish on the old one.
/// </summary>
internal sealed class Connections : IDisposable
{
    /// <summary>Thousands of calls can fail during one election, and must not open a connection each.</summary>
    private const int LifetimeMillisMin = 50;

    private static readonly TimeSpan ReloadInterval = TimeSpan.FromSeconds(2);

    private readonly ClientSettings _settings;
    private readonly DnsEndPoint[] _endpoints;
    private readonly Action<string>? _warn;
    private readonly Timer _reloading;
    private readonly List<Connection> _retired = [];
    private readonly object _gate = new();
    private readonly object _reloadGate = new();
    private Credentials _credentials;
    private Connection _current;
    private volatile string? _clusterId;
    private string? _reloadError;
    private volatile bool _disposed;

    /// <summary>Counts failovers. The random start spreads the clients of an application over the nodes.</summary>
    private int _turn = Random.Shared.Next(1 << 16);

    public Connections(ClientSettings settings, Action<string>? warn)
    {
        (_settings, _warn) = (settings, warn);
        _endpoints = settings.Validate();
        _credentials = Credentials.Read(settings);
        _current = Open();
        _reloading = new Timer(_ => Reload(), null, ReloadInterval, ReloadInterval);
    }

    public int EndpointCount => _endpoints.Length;

    public bool IsDisposed => _disposed;

    /// <summary>The first cluster that responded. All later calls are bound to it, because another one may reuse an address.</summary>
    public string? ClusterId => _clusterId;

    /// <summary>
    /// Also moves to the leader, if one of the endpoints leads every shard, which saves a hop. Only once, because a client that cannot
    /// reach the leader must stay with a node that can.
    /// </summary>
    public void Pin(StatusResponse status)
    {
        var leader = status.Nodes.FirstOrDefault(node => status.ShardStates.All(shard => shard.Leader == node.NodeId));
        var index = Array.FindIndex(_endpoints, endpoint => $"{endpoint.Host}:{endpoint.Port}" == leader?.ClientAddress);
        lock (_gate)
        {
            if (_clusterId is null && index >= 0 && leader?.NodeId != status.NodeId)
            {
                _turn = index;
                Replace();
            }
            _clusterId ??= status.ClusterId;
        }
    }

    /// <summary>The caller releases the connection.</summary>
    public Connection Acquire()
    {
        lock (_gate)
        {
            _current.Acquire();
            return _current;
        }
    }

    /// <summary>Moves on to the next endpoint, unless another call has already left the failed connection.</summary>
    public void FailOver(Connection failed)
    {
        lock (_gate)
        {
            if (failed == _current && Environment.TickCount64 - failed.CreatedMillis >= LifetimeMillisMin)
            {
                _turn = (_turn + 1) & int.MaxValue;
                Replace();
            }
        }
    }

    public void Reload()
    {
        lock (_reloadGate)
        {
            try
            {
                var latest = Credentials.Read(_settings, _credentials);
                _reloadError = null;
                lock (_gate)
                {
                    if (latest != _credentials)
                    {
                        _credentials = latest;
                        Replace();
                    }
                }
            }
            catch (Exception error)
            {
                if (_reloadError != error.Message)
                {
                    _reloadError = error.Message;
                    _warn?.Invoke($"Keeping the previous credentials. {error.Message}");
                }
            }
        }
    }

    public void Dispose()
    {
        _reloading.Dispose();
        lock (_gate)
        {
            _disposed = true;
        }
        _current.Dispose();
        _retired.ForEach(connection => connection.Dispose());
    }

    private Connection Open() => new(_endpoints[_turn % _endpoints.Length], _turn / _endpoints.Length, _settings, _credentials);

    private void Replace()
    {
        if (!_disposed)
        {
            var previous = _current;
            _current = Open();
            _retired.Add(previous);
            previous.Release();
            _retired.RemoveAll(connection => connection.IsReleased);
        }
    }
}

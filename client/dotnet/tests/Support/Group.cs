using Grpc.Net.Client;

namespace Cairn.Tests.Support;

/// <summary>A new consumer group of the ids that start with its name, managed through the API.</summary>
public sealed class Group : IDisposable
{
    private readonly GrpcChannel _channel;

    private Group(string address)
    {
        _channel = GrpcChannel.ForAddress($"http://{address}", new() { HttpHandler = new SocketsHttpHandler { UseProxy = false } });
        Api = new(_channel);
    }

    public string Name { get; } = $"{Guid.NewGuid():N}-";

    public Wire.Consumers.ConsumersClient Api { get; }

    /// <summary>By default, no member is evicted during a test.</summary>
    public static async Task<Group> CreateAsync(string address, ulong ackTimeoutMillis = 3_600_000)
    {
        var group = new Group(address);
        var settings = new Wire.GroupSettings { PersistenceIdPrefix = group.Name, AckTimeoutMillis = ackTimeoutMillis, AttemptsMax = 1 };
        await group.Api.CreateAsync(new() { Group = group.Name, Settings = settings });
        return group;
    }

    public string Id(object suffix) => $"{Name}{suffix}";

    /// <summary>Returns the first description that meets the condition.</summary>
    public async Task<Wire.ConsumerGroup> UntilAsync(string what, Func<Wire.ConsumerGroup, bool> condition)
    {
        Wire.ConsumerGroup found = null!;
        await Eventually.HoldsAsync(what, async () => condition(found = (await Api.ListAsync(new() { Group = Name })).Groups.Single()));
        return found;
    }

    public Task<Wire.ConsumerGroup> AcknowledgedAsync(ulong events) => UntilAsync(
        $"the member has acknowledged {events} events", group => group.Members is [var member] && member.AcknowledgedEvents == events);

    public void Dispose() => _channel.Dispose();
}

using Akka.Actor;
using Akka.Configuration;
using Akka.Event;
using Akka.Persistence.Cairn.Query;
using Cairn.Client;

namespace Akka.Persistence.Cairn;

/// <summary>The extension that loads the default settings of Cairn's plugins. List it in <c>akka.extensions</c>.</summary>
public sealed class CairnPersistence : ExtensionIdProvider<CairnExtension>
{
    /// <summary>The id of the journal plugin.</summary>
    public const string JournalId = "akka.persistence.journal.cairn";

    /// <summary>The id of the snapshot store plugin.</summary>
    public const string SnapshotStoreId = "akka.persistence.snapshot-store.cairn";

    /// <summary>The default settings of all three plugins.</summary>
    public static Config DefaultConfiguration { get; } =
        ConfigurationFactory.FromResource<CairnPersistence>("Akka.Persistence.Cairn.reference.conf");

    /// <summary>Returns the system's extension, and loads it if necessary.</summary>
    internal static CairnExtension For(ActorSystem system) => system.WithExtension<CairnExtension, CairnPersistence>();

    /// <inheritdoc/>
    public override CairnExtension CreateExtension(ExtendedActorSystem system) => new(system);
}

/// <summary>The clients of one actor system. They outlive restarts of the plugins, and close when the system terminates.</summary>
public sealed class CairnExtension : IExtension
{
    private readonly Dictionary<ClientSettings, CairnClient> _clients = [];
    private readonly ExtendedActorSystem _system;

    internal CairnExtension(ExtendedActorSystem system)
    {
        _system = system;
        system.Settings.InjectTopLevelFallback(CairnPersistence.DefaultConfiguration);
    }

    internal RunningMembers Members { get; } = new();

    internal CairnClient ClientFor(ClientSettings settings)
    {
        lock (_clients)
        {
            if (!_clients.TryGetValue(settings, out var client))
            {
                var log = Logging.GetLogger(_system, this);
                _clients[settings] = client = new CairnClient(settings, warning => log.Warning("{0}", warning));
                _ = _system.WhenTerminated.ContinueWith(_ => CloseAsync(client), TaskScheduler.Default);
            }
            return client;
        }
    }

    /// <summary>Without a coordinated shutdown, members of consumer groups are still leaving.</summary>
    private async Task CloseAsync(CairnClient client)
    {
        await Members.StopAsync().ConfigureAwait(false);
        client.Dispose();
    }
}

using Akka.Hosting;
using Akka.Persistence.Hosting;

namespace Akka.Persistence.Cairn.Hosting;

/// <summary>Adds Cairn's plugins to an actor system. A bad setting fails the start of the host.</summary>
public static class CairnHostingExtensions
{
    /// <summary>Adds the journal with its read journal, and the snapshot store.</summary>
    /// <param name="builder">The actor system's builder.</param>
    /// <param name="endpoints">Addresses as <c>host:port</c>, separated by commas. If null, <c>CAIRN_ENDPOINTS</c> has them.</param>
    /// <param name="mode">Which plugins to add.</param>
    /// <param name="journalBuilder">Adds event adapters and health checks to the journal.</param>
    /// <param name="snapshotBuilder">Adds health checks to the snapshot store.</param>
    /// <param name="pluginIdentifier">The last part of the plugins' ids.</param>
    /// <param name="isDefaultPlugin">Whether actors use these plugins unless they name others.</param>
    /// <param name="configureClient">Sets TLS, a token or the timeout.</param>
    public static AkkaConfigurationBuilder WithCairnPersistence(
        this AkkaConfigurationBuilder builder,
        string? endpoints = null,
        PersistenceMode mode = PersistenceMode.Both,
        Action<AkkaPersistenceJournalBuilder>? journalBuilder = null,
        Action<AkkaPersistenceSnapshotBuilder>? snapshotBuilder = null,
        string pluginIdentifier = "cairn",
        bool isDefaultPlugin = true,
        Action<CairnClientOptions>? configureClient = null)
    {
        var client = new CairnClientOptions { Endpoints = endpoints };
        configureClient?.Invoke(client);
        return builder.WithCairnPersistence(
            mode == PersistenceMode.SnapshotStore ? null : new CairnJournalOptions(isDefaultPlugin, pluginIdentifier) { Client = client },
            mode == PersistenceMode.Journal ? null : new CairnSnapshotOptions(isDefaultPlugin, pluginIdentifier) { Client = client },
            journalBuilder,
            snapshotBuilder);
    }

    /// <summary>Adds the plugins whose options are not null.</summary>
    public static AkkaConfigurationBuilder WithCairnPersistence(
        this AkkaConfigurationBuilder builder,
        CairnJournalOptions? journalOptions,
        CairnSnapshotOptions? snapshotOptions,
        Action<AkkaPersistenceJournalBuilder>? journalBuilder = null,
        Action<AkkaPersistenceSnapshotBuilder>? snapshotBuilder = null)
    {
        if (journalOptions is null && (snapshotOptions is null || journalBuilder is not null))
        {
            throw new ArgumentException("The journal is not added; pass its options, or leave out its builder", nameof(journalOptions));
        }
        if (snapshotOptions is null && snapshotBuilder is not null)
        {
            throw new ArgumentException(
                "The snapshot store is not added; pass its options, or leave out its builder", nameof(snapshotOptions));
        }
        if (journalOptions is not null)
        {
            builder.WithJournal(journalOptions, journalBuilder).StartActors((system, _) =>
            {
                StoreSettings.OfJournal(system, journalOptions.PluginId);
                QuerySettings.Of(system, Section.Of(system.Settings.Config, journalOptions.QueryPluginId));
            });
        }
        if (snapshotOptions is not null)
        {
            builder.WithSnapshot(snapshotOptions, snapshotBuilder)
                .StartActors((system, _) => StoreSettings.OfSnapshotStore(system, snapshotOptions.PluginId));
        }
        return builder;
    }
}

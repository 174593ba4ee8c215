using System.Text;
using Akka.Configuration;
using Akka.Persistence.Cairn.Query;
using Akka.Persistence.Hosting;

namespace Akka.Persistence.Cairn.Hosting;

/// <summary>The options of a journal and of its read journal.</summary>
public sealed class CairnJournalOptions(bool isDefaultPlugin, string identifier = "cairn") : JournalOptions(isDefaultPlugin)
{
    /// <summary>The default journal, with the identifier <c>cairn</c>.</summary>
    public CairnJournalOptions()
        : this(true)
    {
    }

    /// <summary>The last part of the plugin's id.</summary>
    public override string Identifier { get; set; } = identifier;

    /// <summary>How to reach the cluster.</summary>
    public CairnClientOptions Client { get; set; } = new();

    /// <summary>Whether deleted events are removed, which is the default, or only hidden.</summary>
    public bool? PermanentDelete { get; set; }

    /// <summary>The offsets of queries by tag and of all events. <see cref="OffsetType.Sequence"/> by default.</summary>
    public OffsetType? OffsetType { get; set; }

    /// <summary>After a migration from several sources: the one whose offsets queries continue.</summary>
    public string? OffsetSource { get; set; }

    /// <summary>The id to pass to <c>ReadJournalFor</c>.</summary>
    public string QueryPluginId => $"akka.persistence.query.journal.{Identifier}";

    /// <inheritdoc/>
    protected override Config InternalDefaultConfig => CairnPersistence.DefaultConfiguration.GetConfig(CairnPersistence.JournalId);

    /// <inheritdoc/>
    protected override StringBuilder Build(StringBuilder sb) => base.Build(Client.AppendTo(sb).Setting("permanent-delete", PermanentDelete))
        .WithoutNullSerializer()
        .Setting($"{QueryPluginId}.class", CairnPersistence.DefaultConfiguration.GetString($"{CairnReadJournal.Identifier}.class"))
        .Setting($"{QueryPluginId}.write-plugin", PluginId)
        .Setting($"{QueryPluginId}.offset-type", OffsetType?.ToString().ToLowerInvariant())
        .Setting($"{QueryPluginId}.offset-source", OffsetSource);
}

/// <summary>The options of a snapshot store.</summary>
public sealed class CairnSnapshotOptions(bool isDefaultPlugin, string identifier = "cairn") : SnapshotOptions(isDefaultPlugin)
{
    /// <summary>The default snapshot store, with the identifier <c>cairn</c>.</summary>
    public CairnSnapshotOptions()
        : this(true)
    {
    }

    /// <summary>The last part of the plugin's id.</summary>
    public override string Identifier { get; set; } = identifier;

    /// <summary>How to reach the cluster.</summary>
    public CairnClientOptions Client { get; set; } = new();

    /// <inheritdoc/>
    protected override Config InternalDefaultConfig => CairnPersistence.DefaultConfiguration.GetConfig(CairnPersistence.SnapshotStoreId);

    /// <inheritdoc/>
    protected override StringBuilder Build(StringBuilder sb) => base.Build(Client.AppendTo(sb)).WithoutNullSerializer();
}

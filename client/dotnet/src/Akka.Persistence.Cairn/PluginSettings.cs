using Akka.Actor;
using Akka.Event;
using Akka.Persistence.Cairn.Query;
using Akka.Serialization;
using Cairn.Client;

namespace Akka.Persistence.Cairn;

/// <summary>
/// The checked settings of a journal or a snapshot store. The plugins do not take their section as a constructor argument: Akka.NET would
/// set its <c>serializer</c> to json, and log it, with any token, if the constructor fails.
/// </summary>
internal sealed record StoreSettings(CairnClient Client, Payloads Payloads, bool PermanentDelete)
{
    public static StoreSettings OfJournal(ActorSystem system, string pluginId) =>
        Read(system, pluginId, CairnPersistence.JournalId, "journal", ["event-adapters", "event-adapter-bindings"]);

    public static StoreSettings OfSnapshotStore(ActorSystem system, string pluginId) =>
        Read(system, pluginId, CairnPersistence.SnapshotStoreId, "snapshot-store", []);

    private static StoreSettings Read(ActorSystem system, string pluginId, string defaultsId, string kind, string[] otherKeys)
    {
        var defaults = CairnPersistence.DefaultConfiguration.GetConfig(defaultsId);
        var own = Section.Of(system.Settings.Config, pluginId);
        var section = own.WithDefaults(defaults);
        var common = Persistence.DefaultConfig().GetConfig($"akka.persistence.{kind}-plugin-fallback");
        section.RefuseKeysExcept(
            [.. defaults.AsEnumerable().Concat(common.AsEnumerable()).Select(item => item.Key), .. otherKeys, "auto-initialize", "client"]);
        var serializer = section.Text("serializer");
        if (serializer is not null && !HasSerializer(system, serializer))
        {
            throw section.InvalidKey("serializer", "there is no such serializer; name one of akka.actor.serializers");
        }
        var permanentDelete = section.Has("permanent-delete") && section.Flag("permanent-delete");
        var client = ClientConfig.ClientFor(system, section);
        // Akka.NET builds the breaker before a plugin can supply its defaults.
        if (own.WithDefaults(common).Duration("circuit-breaker.call-timeout") <= client.Timeout)
        {
            system.Log.Warning(
                "{0}.circuit-breaker.call-timeout ends calls before the client's timeout of {1} does. Raise it, or load Cairn's defaults "
                + "by adding \"Akka.Persistence.Cairn.CairnPersistence, Akka.Persistence.Cairn\" to akka.extensions",
                pluginId,
                client.Timeout);
        }
        return new StoreSettings(client, new Payloads(system, serializer), permanentDelete);
    }

    /// <summary>Akka.NET ignores an unknown name, and would store events in another format.</summary>
    private static bool HasSerializer(ActorSystem system, string name) =>
        system.Settings.Config.GetConfig("akka.actor.serializers").AsEnumerable().Any(item => item.Key == name)
        || system.Settings.Setup.Get<SerializationSetup>()
            .Select(setup => setup.CreateSerializers((ExtendedActorSystem)system).Any(details => details.Alias == name))
            .GetOrElse(false);
}

/// <summary>The checked settings of a read journal.</summary>
internal sealed record QuerySettings(CairnClient Client, string WritePlugin, OffsetType OffsetType, string? OffsetSource)
{
    public static QuerySettings Of(ActorSystem system, Section own)
    {
        CairnPersistence.For(system);
        var defaults = CairnPersistence.DefaultConfiguration.GetConfig(CairnReadJournal.Identifier);
        var section = own.WithDefaults(defaults);
        if (section.Has("foreign-offsets-resume-at"))
        {
            throw section.InvalidKey(
                "foreign-offsets-resume-at",
                "it no longer exists, because it skipped the events of a projection that lagged. Remove it. For each old offset N that is "
                + "still stored, run `cairn migrate offsets --offset N --record-position P`. If that projection had caught up, P is the "
                + "value of this setting");
        }
        section.RefuseKeysExcept([.. defaults.AsEnumerable().Select(item => item.Key), "client"]);
        if (section.Text("write-plugin") is not { } writePlugin || !system.Settings.Config.HasPath($"{writePlugin}.class"))
        {
            throw section.InvalidKey("write-plugin", $"it must be the id of a journal, such as {CairnPersistence.JournalId}");
        }
        var offsetType = section.Text("offset-type") switch
        {
            "sequence" => OffsetType.Sequence,
            "opaque" => OffsetType.Opaque,
            _ => throw section.InvalidKey("offset-type", "it must be sequence or opaque"),
        };
        var client = ClientConfig.ClientFor(system, section, Section.Of(system.Settings.Config, writePlugin));
        return new QuerySettings(client, writePlugin, offsetType, section.Text("offset-source"));
    }
}

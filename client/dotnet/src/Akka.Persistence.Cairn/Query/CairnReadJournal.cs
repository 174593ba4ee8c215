using Akka.Actor;
using Akka.Configuration;
using Akka.Persistence.Query;
using Akka.Streams.Dsl;
using Cairn.Client;

namespace Akka.Persistence.Cairn.Query;

/// <summary>
/// The read journal. Live queries are pushed on commit. A query resumes by itself on another node, and fails if none responds in time.
/// Deleted events are absent.
/// </summary>
public sealed class CairnReadJournal :
    IEventsByPersistenceIdQuery,
    ICurrentEventsByPersistenceIdQuery,
    IEventsByTagQuery,
    ICurrentEventsByTagQuery,
    IAllEventsQuery,
    ICurrentAllEventsQuery,
    IPersistenceIdsQuery,
    ICurrentPersistenceIdsQuery
{
    /// <summary>The plugin id to pass to <c>ReadJournalFor</c>.</summary>
    public const string Identifier = "akka.persistence.query.journal.cairn";

    private const int ShardsMax = 64;

    private readonly CairnClient _client;
    private readonly Deliveries _deliveries;
    private readonly Envelopes _envelopes;
    private readonly GroupSources _groups;

    internal CairnReadJournal(ActorSystem system, QuerySettings settings)
    {
        _client = settings.Client;
        _deliveries = new Deliveries(settings);
        _envelopes = new Envelopes(new Payloads(system), Persistence.Instance.Apply(system).AdaptersFor(settings.WritePlugin));
        _groups = new GroupSources(system, settings.Client, _envelopes);
    }

    /// <summary>The default settings, which Akka.NET looks up by this name.</summary>
    public static Config DefaultConfiguration() => CairnPersistence.DefaultConfiguration;

    /// <summary>One journal's events in an inclusive range. Completes when it reaches the upper bound.</summary>
    public Source<EventEnvelope, NotUsed> EventsByPersistenceId(string persistenceId, long fromSequenceNr, long toSequenceNr) =>
        Events(() => _deliveries.ByIdAsync(persistenceId, fromSequenceNr, toSequenceNr, current: false));

    /// <summary>One journal's events in an inclusive range, as of the query's start. Fails if a deletion overtakes it.</summary>
    public Source<EventEnvelope, NotUsed> CurrentEventsByPersistenceId(string persistenceId, long fromSequenceNr, long toSequenceNr) =>
        Events(() => _deliveries.ByIdAsync(persistenceId, fromSequenceNr, toSequenceNr, current: true));

    /// <summary>The events with a tag after an offset, and then new ones.</summary>
    public Source<EventEnvelope, NotUsed> EventsByTag(string tag, Offset? offset = null) => Tagged(tag, offset, current: false);

    /// <summary>The events with a tag after an offset, as of the query's start.</summary>
    public Source<EventEnvelope, NotUsed> CurrentEventsByTag(string tag, Offset? offset = null) => Tagged(tag, offset, current: true);

    /// <summary>All events after an offset, and then new ones.</summary>
    public Source<EventEnvelope, NotUsed> AllEvents(Offset? offset = null) => Events(() => _deliveries.AcrossIdsAsync("", offset, false));

    /// <summary>All events after an offset, as of the query's start.</summary>
    public Source<EventEnvelope, NotUsed> CurrentAllEvents(Offset? offset = null) =>
        Events(() => _deliveries.AcrossIdsAsync("", offset, true));

    /// <summary>
    /// The offset just before the first event at or after a time, for a query by tag or of all events. Where imported times are not in
    /// order, earlier events can follow it.
    /// </summary>
    public Task<Offset> OffsetAtAsync(DateTimeOffset time, CancellationToken cancellation = default) =>
        _deliveries.OffsetAtAsync(time, cancellation);

    /// <summary>Each id that has ever had an event, once, and then new ones.</summary>
    public Source<string, NotUsed> PersistenceIds() => Ids(current: false);

    /// <summary>Each id that has ever had an event, once.</summary>
    public Source<string, NotUsed> CurrentPersistenceIds() => Ids(current: true);

    /// <summary>
    /// The batches of a member of a consumer group, which must exist. Each run of the source is one member. It reconnects by itself, and
    /// leaves when it is cancelled or the system terminates. Delivery is at least once, so answer each batch after processing it.
    /// </summary>
    /// <param name="group">The group's name.</param>
    /// <param name="member">A label, by which the group recognizes a member that joins again. By default, the machine's name.</param>
    /// <param name="batchSize">The most stored events in a batch, up to 10,000. An atomic write is never split.</param>
    /// <param name="window">The most unanswered batches, up to 64. They share no persistence id, so they can run concurrently.</param>
    public Source<EventBatch, NotUsed> Consume(string group, string? member = null, int batchSize = 500, int window = 4)
    {
        ArgumentException.ThrowIfNullOrEmpty(group);
        ArgumentOutOfRangeException.ThrowIfNegativeOrZero(batchSize);
        ArgumentOutOfRangeException.ThrowIfNegativeOrZero(window);
        return _groups.Of(
            new() { Group = group, Member = member ?? Environment.MachineName, BatchEventsMax = (uint)batchSize, Window = (uint)window });
    }

    /// <summary>Returns a handle for creating, describing or changing a consumer group, which need not exist yet.</summary>
    public GroupHandle Group(string name) => _client.Group(name);

    /// <summary>Describes the consumer groups that the caller may see, in the order of their names.</summary>
    public Task<IReadOnlyList<Wire.ConsumerGroup>> ListGroupsAsync(CancellationToken cancellation = default) =>
        _client.ListGroupsAsync(cancellation);

    private static Source<T, NotUsed> Paged<T>(Func<CancellationToken, IAsyncEnumerable<IReadOnlyList<T>>> pages) =>
        Source.FromGraph(new PagedSource<T>(pages));

    private Source<EventEnvelope, NotUsed> Events(Func<IAsyncEnumerable<IEnumerable<Delivery>>> pages) =>
        Paged(cancellation => _envelopes.OfAsync(pages(), cancellation));

    private Source<EventEnvelope, NotUsed> Tagged(string tag, Offset? offset, bool current)
    {
        ArgumentException.ThrowIfNullOrEmpty(tag);
        return Events(() => _deliveries.AcrossIdsAsync(tag, offset, current));
    }

    private Source<string, NotUsed> Ids(bool current) =>
        Paged(_deliveries.ShardsAsync).MergeMany(
            ShardsMax, shard => Paged(cancellation => _deliveries.IdsAsync(shard, current, cancellation)));
}

/// <summary>Creates the read journal. Akka.NET calls it.</summary>
public sealed class CairnReadJournalProvider(ExtendedActorSystem system, Config config) : IReadJournalProvider
{
    /// <inheritdoc/>
    public IReadJournal GetReadJournal()
    {
        // Akka.NET passes the section without its path, which errors must name.
        const string Journals = "akka.persistence.query.journal";
        var name = system.Settings.Config.GetConfig(Journals).AsEnumerable().FirstOrDefault(
            item => $"{item.Value}" == $"{config.Root}").Key;
        return new CairnReadJournal(
            system, QuerySettings.Of(system, new Section(name is null ? "<read journal>" : $"{Journals}.{name}", config)));
    }
}

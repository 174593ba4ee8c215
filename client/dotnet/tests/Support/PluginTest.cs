using System.Collections.Immutable;
using Akka;
using Akka.Configuration;
using Akka.Persistence;
using Akka.Persistence.Cairn.Query;
using Akka.Persistence.Query;
using Akka.Streams;
using Akka.Streams.Dsl;
using Akka.TestKit.Xunit2;

namespace Cairn.Tests.Support;

/// <summary>An actor system that is set up as in the manual, and that speaks the protocols of the journal and the snapshot store.</summary>
public class PluginTest(string endpoints, ITestOutputHelper output, string hocon = "") : TestKit(
    Configure(endpoints, hocon), output: output)
{
    public const long Max = long.MaxValue;

    public CairnReadJournal Queries => Sys.ReadJournalFor<CairnReadJournal>(CairnReadJournal.Identifier);

    public IActorRef Journal => Persistence.Instance.Apply(Sys).JournalFor("");

    public IActorRef Snapshots => Persistence.Instance.Apply(Sys).SnapshotStoreFor("");

    public static Config Configure(string endpoints, string hocon = "") => ConfigurationFactory.ParseString(hocon).WithFallback($$"""
        akka.extensions = ["Akka.Persistence.Cairn.CairnPersistence, Akka.Persistence.Cairn"]
        akka.persistence.journal.plugin = akka.persistence.journal.cairn
        akka.persistence.snapshot-store.plugin = akka.persistence.snapshot-store.cairn
        cairn.client.endpoints = "{{endpoints}}"

        akka.loglevel = WARNING
        akka.test.single-expect-default = 90s
        akka.test.filter-leeway = 90s
        akka.actor.ask-timeout = 90s
        akka.actor.serializers.custom = "Cairn.Tests.Support.CustomSerializer, Cairn.Tests"
        akka.actor.serialization-bindings."Cairn.Tests.Support.Custom, Cairn.Tests" = custom
        akka.persistence.journal.cairn {
          event-adapters.phrase = "Cairn.Tests.Support.PhraseAdapter, Cairn.Tests"
          event-adapter-bindings {
            "Cairn.Tests.Support.Phrase, Cairn.Tests" = phrase
            "System.String" = phrase
          }
        }
        """);

    public static AtomicWrite Atomic(string id, string writer, long first, params IEnumerable<object> events) => new(events
        .Select(IPersistentRepresentation (item, index) => new Persistent(item, first + index, id, writerGuid: writer))
        .ToImmutableList());

    /// <summary>Returns the reply for each event.</summary>
    public async Task<List<object>> SendAsync(params IReadOnlyList<AtomicWrite> writes)
    {
        var probe = CreateTestProbe();
        Journal.Tell(new WriteMessages(writes, probe, 1));
        return await probe.ReceiveNAsync(1 + writes.Sum(write => write.Size)).Skip(1).ToListAsync();
    }

    /// <summary>Stores the events as one atomic write.</summary>
    public async Task WriteAsync(string id, long first, params object[] events) =>
        Assert.All(await SendAsync(Atomic(id, "writer", first, events)), reply => Assert.IsType<WriteMessageSuccess>(reply));

    public async Task<(List<IPersistentRepresentation> Events, long Highest)> ReplayAsync(
        string id, long from = 0, long to = Max, long max = Max)
    {
        var (probe, events) = (CreateTestProbe(), new List<IPersistentRepresentation>());
        Journal.Tell(new ReplayMessages(from, to, max, id, probe));
        while (true)
        {
            var reply = await probe.ExpectMsgAsync<object>();
            if (reply is not ReplayedMessage replayed)
            {
                return (events, reply is RecoverySuccess success ? success.HighestSequenceNr : throw ((ReplayMessagesFailure)reply).Cause);
            }
            events.Add(replayed.Persistent);
        }
    }

    public async Task DeleteAsync(string id, long to)
    {
        var probe = CreateTestProbe();
        Journal.Tell(new DeleteMessagesTo(id, to, probe));
        await probe.ExpectMsgAsync<DeleteMessagesSuccess>();
    }

    public Task<IImmutableList<T>> AllAsync<T>(Source<T, NotUsed> query) =>
        query.RunWith(Sink.Seq<T>(), Sys.Materializer()).WaitAsync(Eventually.Deadline);

    public async Task<object[]> EventsAsync(Source<EventEnvelope, NotUsed> query) =>
        [.. (await AllAsync(query)).Select(item => item.Event)];
}

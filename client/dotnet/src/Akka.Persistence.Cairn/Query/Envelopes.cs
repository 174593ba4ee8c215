using System.Runtime.CompilerServices;
using Akka.Persistence.Journal;
using Akka.Persistence.Query;

namespace Akka.Persistence.Cairn.Query;

/// <summary>An event of a query, with the offsets that continue before it and after it.</summary>
internal readonly record struct Delivery(string PersistenceId, Wire.StoredEvent Stored, Offset Before, Offset After)
{
    public Delivery(string persistenceId, Wire.StoredEvent stored, Lineage lineage)
        : this(persistenceId, stored, lineage.OffsetAt(stored.Position - 1), lineage.OffsetAt(stored.Position))
    {
    }
}

/// <summary>Deserializes the events of queries, and applies the event adapters.</summary>
internal sealed class Envelopes(Payloads payloads, EventAdapters adapters)
{
    /// <summary>Fails at an event that cannot be read, after returning those before it.</summary>
    public async IAsyncEnumerable<IReadOnlyList<EventEnvelope>> OfAsync(
        IAsyncEnumerable<IEnumerable<Delivery>> pages, [EnumeratorCancellation] CancellationToken cancellation)
    {
        await foreach (var page in pages.WithCancellation(cancellation).ConfigureAwait(false))
        {
            var envelopes = new List<EventEnvelope>();
            var failure = Convert(page, envelopes);
            yield return envelopes;
            if (failure is not null)
            {
                throw failure;
            }
        }
    }

    /// <summary>Adds the envelopes of a page, up to an event that cannot be read. Returns the error for that one.</summary>
    public System.Runtime.Serialization.SerializationException? Convert(IEnumerable<Delivery> page, List<EventEnvelope> envelopes)
    {
        foreach (var (persistenceId, stored, before, after) in page.Where(delivery => !Payloads.IsDurableState(delivery.Stored.Event)))
        {
            var item = stored.Event;
            object[] parts;
            try
            {
                var payload = payloads.Deserialize(item.Payload);
                parts = [.. adapters.Get(payload.GetType()).FromJournal(payload, item.AdapterManifest).Events];
            }
            catch (Exception error)
            {
                var place = after is NoOffset ? "" : $" at offset {after}";
                return Payloads.Unreadable($"event {item.SequenceNumber} of [{persistenceId}]{place}", error);
            }
            for (var index = 0; index < parts.Length; index++)
            {
                // An adapter may split an event. Only the last part gets the offset after it, so that a restart loses no part.
                var offset = index == parts.Length - 1 ? after : before;
                envelopes.Add(
                    new EventEnvelope(offset, persistenceId, item.SequenceNumber, parts[index], Payloads.Ticks(stored), [.. item.Tags]));
            }
        }
        return null;
    }
}

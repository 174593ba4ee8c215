using System.Collections.Immutable;
using Akka.Persistence.Journal;
using Cairn.Client;
using Google.Protobuf;

namespace Akka.Persistence.Cairn.Journal;

/// <summary>The serialized atomic writes of one call, which come from one incarnation of one actor.</summary>
internal sealed class Batch(string persistenceId, string writerId, long first)
{
    private ImmutableList<Exception?>.Builder? _rejections;
    private int _count;
    private int _requestBytes;
    private int _requestEvents;

    public string PersistenceId => persistenceId;

    public string WriterId => writerId;

    /// <summary>The first sequence number, whether or not its write was rejected.</summary>
    public long First => first;

    /// <summary>The writes to send, in as many requests as the limits demand.</summary>
    public List<Wire.WriteRequest> Requests { get; } = new(1);

    /// <summary>For each atomic write of the call, why it is not sent. Null if all are sent.</summary>
    public IImmutableList<Exception?>? Rejections => _rejections?.ToImmutable();

    public bool EndsWithRejection => _rejections?[^1] is not null;

    /// <summary>Enumerates <paramref name="messages"/> once, which runs the event adapters. Returns null if there are none.</summary>
    public static Batch? Serialize(IEnumerable<AtomicWrite> messages, Payloads payloads)
    {
        Batch? batch = null;
        foreach (var message in messages)
        {
            var events = (IImmutableList<IPersistentRepresentation>)message.Payload;
            var (id, writer) = (message.PersistenceId, events[0].WriterGuid ?? "");
            batch ??= new Batch(id, writer, message.LowestSequenceNr);
            if (id != batch.PersistenceId || writer != batch.WriterId)
            {
                throw new ArgumentException(
                    "The atomic writes of one call must have one persistence id and writer; send one call for each");
            }
            batch.Add(events, payloads);
        }
        return batch;
    }

    private void Add(IImmutableList<IPersistentRepresentation> events, Payloads payloads)
    {
        try
        {
            var write = new Wire.AtomicWrite { Events = { Capacity = events.Count } };
            for (var index = 0; index < events.Count; index++)
            {
                write.Events.Add(ToEvent(events[index], payloads));
            }
            Append(write, Limits.Check(write));
            _rejections?.Add(null);
        }
        catch (Exception rejection)
        {
            _rejections ??= Enumerable.Repeat<Exception?>(null, _count).ToImmutableList().ToBuilder();
            _rejections.Add(rejection);
        }
        _count++;
    }

    private void Append(Wire.AtomicWrite write, int bytes)
    {
        _requestBytes += bytes;
        _requestEvents += write.Events.Count;
        if (Requests.Count == 0
            || Requests[^1].AtomicWrites.Count == Limits.RequestAtomicWritesMax
            || _requestBytes > Limits.AtomicWriteBytesMax
            || _requestEvents > Limits.AtomicWriteEventsMax)
        {
            Requests.Add(new Wire.WriteRequest { PersistenceId = persistenceId, WriterId = writerId });
            (_requestBytes, _requestEvents) = (bytes, write.Events.Count);
        }
        Requests[^1].AtomicWrites.Add(write);
    }

    private static Wire.Event ToEvent(IPersistentRepresentation source, Payloads payloads)
    {
        var item = new Wire.Event { SequenceNumber = source.SequenceNr, AdapterManifest = source.Manifest ?? "" };
        if (Payloads.IsDurableState(item))
        {
            throw new ArgumentException($"The adapter manifest {source.Manifest} is reserved for durable states; use another");
        }
        var payload = source.Payload;
        while (payload is Tagged tagged)
        {
            item.Tags.AddRange(tagged.Tags.Except(item.Tags));
            payload = tagged.Payload;
        }
        var (serializerId, manifest, data) = payloads.Serialize(payload);
        // A copy, because a retry must send the same bytes, and an event that is a byte array is its own serialized form.
        item.Payload = new Wire.Payload { SerializerId = serializerId, Manifest = manifest, Data = ByteString.CopyFrom(data) };
        return item;
    }
}

using System.Runtime.Serialization;
using Akka.Actor;
using AkkaSerialization = Akka.Serialization.Serialization;

namespace Akka.Persistence.Cairn;

/// <summary>Converts between an application's objects and their stored form, with the serializers of its actor system.</summary>
internal sealed class Payloads(ActorSystem system, string? defaultSerializer = null)
{
    /// <summary>A durable state of Cairn's other clients is a journal of revisions, marked by their adapter manifest.</summary>
    public static bool IsDurableState(Wire.Event item) => item.AdapterManifest is "cairn.state" or "cairn.state.deleted";

    public static long Ticks(Wire.StoredEvent stored) => DateTime.UnixEpoch.Ticks + (stored.TimestampMicros * TimeSpan.TicksPerMicrosecond);

    public static SerializationException Unreadable(string what, Exception cause) =>
        new($"Cannot deserialize {what}: {cause.Message}", cause);

    public (int SerializerId, string Manifest, byte[] Data) Serialize(object value)
    {
        var serializer = system.Serialization.FindSerializerFor(value, defaultSerializer);
        return AkkaSerialization.WithTransport((ExtendedActorSystem)system, (serializer, value), static state =>
            (state.serializer.Identifier, AkkaSerialization.ManifestFor(state.serializer, state.value) ?? "", state.serializer.ToBinary(
                state.value)));
    }

    public object Deserialize(int serializerId, string manifest, byte[] data) =>
        system.Serialization.Deserialize(data, serializerId, manifest);

    public object Deserialize(Wire.Payload payload) => Deserialize(payload.SerializerId, payload.Manifest, payload.Data.ToByteArray());
}

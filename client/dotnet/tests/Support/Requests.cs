using Google.Protobuf;

namespace Cairn.Tests.Support;

public static class Requests
{
    public static Wire.WriteRequest Write(string id, long number, string adapterManifest = "") => new()
    {
        PersistenceId = id,
        WriterId = "writer",
        After = number - 1,
        AtomicWrites =
        {
            new Wire.AtomicWrite
            {
                Events =
                {
                    new Wire.Event
                    {
                        SequenceNumber = number,
                        AdapterManifest = adapterManifest,
                        Payload = new Wire.Payload { Data = ByteString.CopyFromUtf8($"event {number}") },
                    },
                },
            },
        },
    };
}

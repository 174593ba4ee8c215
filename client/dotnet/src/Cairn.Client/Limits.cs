using System.Text;
using Cairn.Api.V1;

namespace Cairn.Client;

/// <summary>The server's limits on writes. One invalid atomic write fails a whole request, so check each before sending.</summary>
public static class Limits
{
    /// <summary>The most events in an atomic write.</summary>
    public const int AtomicWriteEventsMax = 10_000;

    /// <summary>The largest encoded atomic write, in bytes.</summary>
    public const int AtomicWriteBytesMax = 4 << 20;

    /// <summary>The most atomic writes in a request.</summary>
    public const int RequestAtomicWritesMax = 1_000;

    internal const int MessageBytesMax = 8 << 20;
    internal const int SnapshotBytesMax = 256 << 20;

    /// <summary>A write request's 4 MiB + 64 KiB, and room for its ids and framing.</summary>
    internal const int RequestBytesMax = AtomicWriteBytesMax + (80 << 10);

    /// <summary>Protobuf would replace an unpaired surrogate, so that two ids or tags would become one.</summary>
    private static readonly UTF8Encoding Strict = new(encoderShouldEmitUTF8Identifier: false, throwOnInvalidBytes: true);

    /// <summary>Checks the sizes and tags of an atomic write, and returns its encoded size.</summary>
    /// <exception cref="CairnException">It names the limit that the write exceeds.</exception>
    public static int Check(AtomicWrite write)
    {
        AtMost(write.Events.Count, AtomicWriteEventsMax, "events in an atomic write");
        for (var index = 0; index < write.Events.Count; index++)
        {
            var item = write.Events[index];
            CheckText(item.Payload?.Manifest ?? "", 4096, "a manifest");
            CheckText(item.AdapterManifest, 4096, "an adapter manifest");
            AtMost(item.Metadata?.Data.Length ?? 0, 64 << 10, "bytes of metadata");
            AtMost(item.Tags.Count, 64, "tags on an event");
            for (var tag = 0; tag < item.Tags.Count; tag++)
            {
                CheckTag(item.Tags[tag]);
            }
        }
        return AtMost(write.CalculateSize(), AtomicWriteBytesMax, "bytes in an atomic write");
    }

    internal static void CheckTag(string tag)
    {
        if (tag.Length == 0)
        {
            throw Refusal(Reason.Invalid, "A tag must not be empty");
        }
        CheckText(tag, 256, "a tag");
    }

    internal static void CheckPersistenceId(string persistenceId) => CheckText(persistenceId, 1024, "a persistence id");

    internal static int AtMost(int found, int limit, string what) =>
        found <= limit ? found : throw Refusal(Reason.TooLarge, $"{found} {what} exceed Cairn's limit of {limit}");

    private static void CheckText(string text, int bytesMax, string what)
    {
        try
        {
            if (Strict.GetByteCount(text) is var bytes && bytes > bytesMax)
            {
                AtMost(bytes, bytesMax, $"bytes in {what}");
            }
        }
        catch (EncoderFallbackException)
        {
            throw Refusal(Reason.Invalid, $"There is an unpaired surrogate in {what}; use valid Unicode");
        }
    }

    private static CairnException Refusal(Reason reason, string message) =>
        new(message, new Failure { Reason = reason, Message = message, Applied = Applied.No, Retry = Retry.No });
}

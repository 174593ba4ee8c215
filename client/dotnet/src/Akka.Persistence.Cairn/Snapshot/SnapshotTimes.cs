using System.Globalization;
using Google.Protobuf;

namespace Akka.Persistence.Cairn.Snapshot;

/// <summary>
/// Akka.NET compares the times of snapshots to the tick, and Cairn's tools expect milliseconds. So a snapshot's timestamp is in
/// milliseconds, rounded down, and its metadata has the ticks as decimal text.
/// </summary>
internal static class SnapshotTimes
{
    private const string TicksManifest = "cairn.ticks";
    private const long EpochMillis = 62_135_596_800_000;

    public static long Millis(DateTime time) => (time.Ticks / TimeSpan.TicksPerMillisecond) - EpochMillis;

    public static Wire.Payload Metadata(DateTime time) =>
        new() { Manifest = TicksManifest, Data = ByteString.CopyFromUtf8(time.Ticks.ToString(CultureInfo.InvariantCulture)) };

    /// <summary>A snapshot that another client saved has only its timestamp, which can be any number.</summary>
    public static DateTime Of(Wire.SnapshotInfo info) => new(
        info.Metadata?.Manifest == TicksManifest
            ? long.Parse(info.Metadata.Data.Span, CultureInfo.InvariantCulture)
            : (Math.Clamp(info.Timestamp, -EpochMillis, Millis(DateTime.MaxValue)) + EpochMillis) * TimeSpan.TicksPerMillisecond,
        DateTimeKind.Utc);

    public static bool AreBounded(SnapshotSelectionCriteria criteria) =>
        criteria.MaxTimeStamp < DateTime.MaxValue || criteria.MinTimestamp > DateTime.MinValue;

    public static bool Match(SnapshotSelectionCriteria criteria, Wire.SnapshotInfo info) =>
        Of(info) <= criteria.MaxTimeStamp && !(Of(info) < criteria.MinTimestamp);

    /// <summary>The result also selects snapshots that are outside a time bound by less than a millisecond.</summary>
    public static Wire.SnapshotCriteria ToWire(SnapshotSelectionCriteria criteria) => new()
    {
        SequenceNumberMin = Math.Max(criteria.MinSequenceNr, 0),
        SequenceNumberMax = criteria.MaxSequenceNr,
        TimestampMin = criteria.MinTimestamp > DateTime.MinValue ? Millis(criteria.MinTimestamp.Value) : long.MinValue,
        TimestampMax = criteria.MaxTimeStamp < DateTime.MaxValue ? Millis(criteria.MaxTimeStamp) : long.MaxValue,
    };
}

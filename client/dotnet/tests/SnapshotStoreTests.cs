using System.Runtime.Serialization;
using Akka.Persistence;

namespace Cairn.Tests;

public sealed class SnapshotStoreTests(TwoShards shared, ITestOutputHelper output)
    : PluginTest(shared.Cluster.Endpoints, output), IClassFixture<TwoShards>
{
    /// <summary>The snapshots 1 to 5 are one tick apart, across the end of a millisecond.</summary>
    private static readonly DateTime Base = new DateTime(2020, 1, 1, 0, 0, 0, DateTimeKind.Utc).AddTicks(-3);

    public static TheoryData<long, long, int?, int?, long[]> Selections => new()
    {
        { 0, Max, null, null, [1, 2, 3, 4, 5] },
        { 2, 3, null, null, [2, 3] },
        { 0, Max, null, 4, [1, 2, 3, 4] },
        { 0, Max, null, 1, [1] },
        { 0, Max, 2, null, [2, 3, 4, 5] },
        { 0, 4, 5, null, [] },
        { 4, 4, null, 3, [] },
        { 0, -100, null, null, [] },
        { -100, 1, null, null, [1] },
    };

    [Theory]
    [MemberData(nameof(Selections))]
    public async Task Criteria_select_to_the_tick(long min, long max, int? minTicks, int? maxTicks, long[] selected)
    {
        var criteria = new SnapshotSelectionCriteria(
            max,
            maxTicks is { } upper ? Base.AddTicks(upper) : DateTime.MaxValue,
            min,
            minTicks is { } lower ? Base.AddTicks(lower) : null);
        foreach (var id in new[] { Ids.InHalf(0), Ids.InHalf(1) })
        {
            await SaveFiveAsync(id);
            var newest = selected.Length == 0 ? null : new SnapshotMetadata(id, selected[^1], Base.AddTicks(selected[^1]));
            Assert.Equal(newest, (await LoadAsync(id, criteria))?.Metadata);
            await Snapshots.Ask<DeleteSnapshotsSuccess>(new DeleteSnapshots(id, criteria));
            Assert.Equal(new long[] { 1, 2, 3, 4, 5 }.Except(selected), await RemainingAsync(id));
        }
    }

    [Fact]
    public async Task Deletion_by_metadata_spares_a_newer_snapshot()
    {
        var id = Ids.InHalf(0);
        await SaveFiveAsync(id);
        foreach (var (number, time) in new[] { (1, Base.AddTicks(1)), (2, Base.AddTicks(1)), (3, DateTime.MinValue), (4, Base.AddDays(1)) })
        {
            await Snapshots.Ask<DeleteSnapshotSuccess>(new DeleteSnapshot(new SnapshotMetadata(id, number, time)));
        }
        Assert.Equal([2, 5], await RemainingAsync(id));
    }

    [Fact]
    public async Task Last_of_concurrent_saves_wins()
    {
        var id = Ids.InHalf(1);
        await Task.WhenAll(SaveAsync(id, 0, new byte[2 << 20]), SaveAsync(id, 0, "second"), SaveAsync(id, 0, new Custom("third")));
        Assert.Equal(new Custom("third"), (await LoadAsync(id))!.Snapshot);
    }

    [Theory]
    [InlineData(0)]
    [InlineData(100_000)]
    [InlineData(512 << 10)]
    [InlineData((9 << 20) + 1)]
    public async Task Snapshot_of_any_size_is_returned_whole(int bytes)
    {
        var (id, data) = (Ids.InHalf(0), new byte[bytes]);
        new Random(bytes).NextBytes(data);
        await SaveAsync(id, 1, data);
        Assert.True(((byte[])(await LoadAsync(id))!.Snapshot).SequenceEqual(data));
    }

    [Fact]
    public async Task Failed_save_keeps_the_earlier_snapshot()
    {
        var id = Ids.InHalf(1);
        await SaveAsync(id, 1, "good");
        await Snapshots.Ask<SaveSnapshotFailure>(new SaveSnapshot(new SnapshotMetadata(id, 1, DateTime.UtcNow), Custom.Unwritable));
        Assert.Equal("good", (await LoadAsync(id))!.Snapshot);
    }

    [Fact]
    public async Task Unreadable_snapshot_is_an_error_that_names_it()
    {
        var id = Ids.InHalf(0);
        await SaveAsync(id, 7, Custom.Unreadable);
        var failure = await Snapshots.Ask<LoadSnapshotFailed>(new LoadSnapshot(id, SnapshotSelectionCriteria.Latest, Max));
        Assert.Contains($"snapshot 7 of [{id}]", Assert.IsType<SerializationException>(failure.Cause).Message);
    }

    [Fact]
    public async Task Stored_time_is_in_milliseconds_like_that_of_other_clients()
    {
        var id = Ids.InHalf(0);
        await SaveAsync(id, 1, "ours");
        using var client = new CairnClient(shared.Cluster.Settings);
        var all = new Wire.SnapshotCriteria { SequenceNumberMax = Max, TimestampMax = Max };
        var info = (await client.LoadSnapshotAsync(id, all))!.Info;
        Assert.Equal(1_577_836_799_999, info.Timestamp);
        Assert.Equal(("cairn.ticks", "637134335999999998"), (info.Metadata.Manifest, info.Metadata.Data.ToStringUtf8()));

        await client.SaveSnapshotAsync(new() { PersistenceId = id, SequenceNumber = 2, Timestamp = 1_500, SerializerId = 4 }, new byte[1]);
        Assert.Equal(DateTime.UnixEpoch.AddMilliseconds(1_500), (await LoadAsync(id))!.Metadata.Timestamp);
    }

    private Task<SaveSnapshotSuccess> SaveAsync(string id, long number, object state) =>
        Snapshots.Ask<SaveSnapshotSuccess>(new SaveSnapshot(new SnapshotMetadata(id, number, Base.AddTicks(number)), state));

    private async Task SaveFiveAsync(string id) =>
        await Task.WhenAll(Enumerable.Range(1, 5).Select(number => SaveAsync(id, number, $"s{number}")));

    private async Task<SelectedSnapshot?> LoadAsync(string id, SnapshotSelectionCriteria? criteria = null, long to = Max) =>
        (await Snapshots.Ask<LoadSnapshotResult>(new LoadSnapshot(id, criteria ?? SnapshotSelectionCriteria.Latest, to))).Snapshot;

    private async Task<List<long>> RemainingAsync(string id)
    {
        var numbers = new List<long>();
        while (await LoadAsync(id, to: numbers.Count == 0 ? Max : numbers[0] - 1) is { } found)
        {
            Assert.Equal($"s{found.Metadata.SequenceNr}", found.Snapshot);
            numbers.Insert(0, found.Metadata.SequenceNr);
        }
        return numbers;
    }
}

using System.Diagnostics;
using System.Globalization;
using Google.Protobuf;

namespace Cairn.Tests;

/// <summary>The runner of the fault scenarios that all clients share. See client/scenarios/README.md.</summary>
public sealed class ScenarioTests : IDisposable
{
    private CairnClient _client = null!;

    /// <summary>The open subscription or member: the sequence number of each event, and what follows it in an answer.</summary>
    private IAsyncEnumerator<(long Number, string Key)> _events = null!;

    public void Dispose() => _client?.Dispose();

    [Fact]
    public async Task Client_passes_the_shared_scenarios()
    {
        var play = Path.Combine(TestCluster.Checkout, "client", "scenarios", "play.py");
        var command = new ProcessStartInfo(
            "python3", [play, await TestCluster.Binary.Value, "subscribe", "follow", "follow-shard", "delete"]);
        (command.RedirectStandardInput, command.RedirectStandardOutput, command.RedirectStandardError) = (true, true, true);
        using var player = Process.Start(command)!;
        var errors = player.StandardError.ReadToEndAsync();
        while (await player.StandardOutput.ReadLineAsync() is { } line)
        {
            try
            {
                await player.StandardInput.WriteLineAsync(await AnswerAsync(line.Split(' ')));
            }
            catch (CairnException error)
            {
                await player.StandardInput.WriteLineAsync($"{Outcome(error)} # {error.Message.ReplaceLineEndings(" ")}");
            }
        }
        await player.WaitForExitAsync();
        Assert.True(player.ExitCode == 0, await errors);
    }

    private static long Parse(string number) => long.Parse(number, CultureInfo.InvariantCulture);

    private static async Task<string> NumbersAsync(IAsyncEnumerable<Wire.StoredEvent> events) =>
        string.Join(' ', await events.Select(stored => stored.Event.SequenceNumber).ToListAsync());

    private static IEnumerable<(long, string)> Acknowledged(ConsumedBatch batch)
    {
        batch.Ack();
        return batch.Events.Select(item => (item.Stored.Event.SequenceNumber, $":{item.Key.Generation}:{item.Key.Position}"));
    }

    private static string Outcome(CairnException error) => error switch
    {
        UnknownOutcomeException => "unknown",
        { Failure.Rewind: { } rewind } => $"rewind @{rewind.Offset.ToBase64()}",
        { Failure.Reason: Wire.Reason.Conflict } => "conflict",
        { Failure.Reason: Wire.Reason.Fenced } => "fenced",
        _ => "failed",
    };

    private async Task<string> AnswerAsync(string[] words)
    {
        switch (words)
        {
            case ["connect", var endpoints, var seconds, _]:
                _client?.Dispose();
                _client = new CairnClient(new() { Endpoints = endpoints, Timeout = TimeSpan.FromSeconds(Parse(seconds)) });
                return "done";
            case ["append", var id, var number, var writer, var data]:
                var write = Requests.Write(id, Parse(number));
                (write.WriterId, write.AtomicWrites[0].Events[0].Payload.Data) = (writer, ByteString.CopyFromUtf8(data));
                var response = await _client.WriteAsync(write);
                Assert.InRange(response.Highest, Parse(number), long.MaxValue);
                return "stored";
            case ["delete", var id, var number]:
                await _client.DeleteToAsync(id, Parse(number), permanent: false);
                return "done";
            case ["subscribe", var id, ..]:
                return await ReadAsync(id, ByteString.Empty);
            case ["resume", var id, var offset]:
                return await ReadAsync(id, ByteString.FromBase64(offset));
            case ["follow", var id, var number]:
                return await NumbersAsync(_client.FollowAsync(id, 1, Parse(number)).SelectMany(page => page));
            case ["follow-shard", var id, _]:
                return await NumbersAsync(
                    _client.FollowShardAsync(new() { Tag = id, Current = true }).SelectMany(page => page.Events.Select(item => item.Event)));
            case ["tail", var id]:
                _events = _client.SubscribeAsync(new() { PersistenceIdPrefix = id })
                    .SelectMany(page => page.Events.Select(item => (item.Event.Event.SequenceNumber, ""))).GetAsyncEnumerator();
                return "done";
            case ["join", var group]:
                _events = _client.ConsumeAsync(new() { Group = group }).SelectMany(Acknowledged).GetAsyncEnumerator();
                return "done";
            case ["take", _, var number]:
                return await TakeAsync(Parse(number));
            default:
                throw new ArgumentException(string.Join(' ', words));
        }
    }

    private async Task<string> ReadAsync(string id, ByteString offset)
    {
        var pages = await _client.SubscribeAsync(new() { PersistenceIdPrefix = id, Offset = offset, Current = true }).ToListAsync();
        var numbers = pages.SelectMany(page => page.Events).Select(item => item.Event.Event.SequenceNumber);
        return $"{string.Join(' ', numbers)} @{pages[^1].Offset.ToBase64()}";
    }

    private async Task<string> TakeAsync(long last)
    {
        var words = new List<string>();
        do
        {
            Assert.True(await _events.MoveNextAsync());
            words.Add($"{_events.Current.Number}{_events.Current.Key}");
        }
        while (_events.Current.Number < last);
        return string.Join(' ', words);
    }
}

using System.Diagnostics;
using System.Globalization;

namespace Cairn.Tests;

/// <summary>The runner of the fault scenarios that all clients share. See client/scenarios/README.md.</summary>
public sealed class ScenarioTests
{
    [Fact]
    public async Task Client_passes_the_shared_scenarios()
    {
        var play = Path.Combine(TestCluster.Checkout, "client", "scenarios", "play.py");
        var command = new ProcessStartInfo(
            "python3", [play, await TestCluster.Binary.Value, "subscribe", "follow", "follow-shard", "delete"]);
        (command.RedirectStandardInput, command.RedirectStandardOutput, command.RedirectStandardError) = (true, true, true);
        using var player = Process.Start(command)!;
        var errors = player.StandardError.ReadToEndAsync();
        var endpoint = await player.StandardOutput.ReadLineAsync() ?? throw new InvalidOperationException(await errors);
        using var client = new CairnClient(new() { Endpoints = endpoint, Timeout = TimeSpan.FromSeconds(60) });
        while ((await player.StandardOutput.ReadLineAsync())?.Split(' ') is [var call, var id, var number])
        {
            var answer = await AnswerAsync(client, call, id, long.Parse(number, CultureInfo.InvariantCulture));
            await player.StandardInput.WriteLineAsync(answer);
        }
        await player.WaitForExitAsync();
        Assert.True(player.ExitCode == 0, await errors);
    }

    private static async Task<string> AnswerAsync(CairnClient client, string call, string id, long number)
    {
        if (call == "delete")
        {
            await client.DeleteToAsync(id, number, permanent: false);
            return "done";
        }
        var events = call switch
        {
            "subscribe" => client.SubscribeAsync(new() { PersistenceIdPrefix = id, Current = true })
                .SelectMany(page => page.Events.Select(item => item.Event)),
            "follow-shard" => client.FollowShardAsync(new() { Tag = id, Current = true })
                .SelectMany(page => page.Events.Select(item => item.Event)),
            _ => client.FollowAsync(id, 1, number).SelectMany(page => page),
        };
        return string.Join(' ', await events.Select(stored => stored.Event.SequenceNumber).ToListAsync());
    }
}

using System.Diagnostics;

namespace Cairn.Testing;

public static class Processes
{
    /// <summary>Returns the program's output, or throws if it fails.</summary>
    public static async Task<string> RunAsync(ProcessStartInfo command)
    {
        (command.RedirectStandardOutput, command.RedirectStandardError) = (true, true);
        using var process = Process.Start(command)!;
        var (output, errors) = (process.StandardOutput.ReadToEndAsync(), process.StandardError.ReadToEndAsync());
        await process.WaitForExitAsync();
        return process.ExitCode == 0
            ? await output
            : throw new InvalidOperationException(
                $"{command.FileName} {string.Join(' ', command.ArgumentList)}: {await output}{await errors}");
    }

    public static Task SignalAsync(Process process, string signal) => RunAsync(new("sh", ["-c", $"kill -{signal} {process.Id}"]));
}

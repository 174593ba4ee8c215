using System.Diagnostics;
using Akka.Actor;
using Akka.Persistence;

namespace Cairn.Bench;

/// <summary>Actors in a closed loop: each persists one event of 200 bytes, and the next when that is stored.</summary>
internal sealed class Workload(ActorSystem system, int actors, TimeSpan warmUp, TimeSpan duration)
{
    private const int EventsToRecover = 100;

    private long _persisted;
    private volatile bool _stopping;

    /// <summary>Returns the events a second, and this process's CPU time for each in microseconds.</summary>
    public async Task<(double Rate, double CpuMicros)> PersistAsync(string prefix, int writers)
    {
        _stopping = false;
        var running = RunAsync(prefix, writers, long.MaxValue);
        await Task.Delay(warmUp);
        var (clock, before, cpu) = (Stopwatch.StartNew(), Interlocked.Read(ref _persisted), Environment.CpuUsage.TotalTime);
        await Task.Delay(duration);
        var events = Interlocked.Read(ref _persisted) - before;
        var result = (events / clock.Elapsed.TotalSeconds, (Environment.CpuUsage.TotalTime - cpu).TotalMicroseconds / events);
        _stopping = true;
        await running;
        return result;
    }

    /// <summary>
    /// Returns the events a second with which all actors recover, again and again. Each recovery must find all its events.
    /// </summary>
    public async Task<double> RecoverAsync(string prefix)
    {
        _stopping = false;
        await RunAsync(prefix, actors, EventsToRecover);
        var rate = 0.0;
        foreach (var phase in new[] { warmUp, duration })
        {
            var (clock, events) = (Stopwatch.StartNew(), 0L);
            while (clock.Elapsed < phase)
            {
                var counts = await RunAsync(prefix, actors, 0);
                events += counts.All(count => count == EventsToRecover) ? counts.Sum() : throw new InvalidDataException(
                    "Events are missing");
            }
            rate = events / clock.Elapsed.TotalSeconds;
        }
        return rate;
    }

    /// <summary>Starts actors, lets each persist up to <paramref name="target"/> events, and returns their counts.</summary>
    private Task<long[]> RunAsync(string prefix, int count, long target) => Task.WhenAll(Enumerable.Range(0, count).Select(index =>
        system.ActorOf(Props.Create(() => new Writer(this, $"{prefix}-{index}"))).Ask<long>(
            target, warmUp + duration + TimeSpan.FromMinutes(5))));

    private sealed class Writer(Workload workload, string id) : UntypedPersistentActor
    {
        private readonly byte[] _event = new byte[200];
        private long _count;

        public override string PersistenceId => id;

        protected override void OnRecover(object message) => _count += message is byte[] { Length: 200 } ? 1 : 0;

        protected override void OnCommand(object message)
        {
            if (_count >= (long)message || workload._stopping)
            {
                Sender.Tell(_count);
                Context.Stop(Self);
                return;
            }
            // Random bytes, which neither system can compress.
            Random.Shared.NextBytes(_event);
            Persist(_event, _ =>
            {
                _count++;
                Interlocked.Increment(ref workload._persisted);
                Self.Forward(message);
            });
        }
    }
}

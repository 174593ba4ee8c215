using Akka.Streams;
using Akka.Streams.Stage;

namespace Akka.Persistence.Cairn.Query;

/// <summary>
/// Emits the elements of asynchronous pages, and asks for the next page as soon as one is emitted. Unlike a chain of stock operators, it
/// completes without further demand, fails only after the elements before the failure, and has no supervision that could skip a page.
/// </summary>
internal sealed class PagedSource<T>(Func<CancellationToken, IAsyncEnumerable<IReadOnlyList<T>>> pages) : GraphStage<SourceShape<T>>
{
    public override SourceShape<T> Shape { get; } = new(new Outlet<T>("CairnQuery.out"));

    protected override GraphStageLogic CreateLogic(Attributes inheritedAttributes) => new Logic(Shape, pages);

    [System.Diagnostics.CodeAnalysis.SuppressMessage("Design", "CA1001", Justification = "The token source has no timer to release")]
    private sealed class Logic : OutGraphStageLogic
    {
        private readonly Outlet<T> _outlet;
        private readonly Func<CancellationToken, IAsyncEnumerable<IReadOnlyList<T>>> _pages;
        private readonly CancellationTokenSource _stopped = new();
        private IReadOnlyList<T> _page = [];
        private int _next;
        private TaskCompletionSource? _emitted;

        public Logic(SourceShape<T> shape, Func<CancellationToken, IAsyncEnumerable<IReadOnlyList<T>>> pages)
            : base(shape)
        {
            (_outlet, _pages) = (shape.Outlet, pages);
            SetHandler(_outlet, this);
        }

        public override void PreStart()
        {
            var inStage = GetAsyncCallback<Action>(action => action());
            _ = Task.Run(() => PumpAsync(inStage));
        }

        public override void PostStop() => _ = _stopped.CancelAsync();

        public override void OnPull()
        {
            if (_next < _page.Count && IsAvailable(_outlet))
            {
                Push(_outlet, _page[_next++]);
                if (_next == _page.Count)
                {
                    _page = [];
                    _emitted?.SetResult();
                }
            }
        }

        private async Task PumpAsync(Action<Action> inStage)
        {
            try
            {
                await foreach (var page in _pages(_stopped.Token).ConfigureAwait(false))
                {
                    if (page.Count > 0)
                    {
                        var emitted = new TaskCompletionSource(TaskCreationOptions.RunContinuationsAsynchronously);
                        inStage(() =>
                        {
                            (_page, _next, _emitted) = (page, 0, emitted);
                            OnPull();
                        });
                        await emitted.Task.WaitAsync(_stopped.Token).ConfigureAwait(false);
                    }
                }
                inStage(CompleteStage);
            }
            catch (Exception error)
            {
                if (!_stopped.IsCancellationRequested)
                {
                    inStage(() => FailStage(error));
                }
            }
        }
    }
}

using System.Runtime.ExceptionServices;

namespace Cairn.Client;

/// <summary>
/// A stream that starts anew for each enumeration, and repeats its exception. After an exception, an iterator of the compiler would
/// report the end, as if the stream were complete.
/// </summary>
internal sealed class Enumeration<T>(Func<CancellationToken, IAsyncEnumerable<T>> open, CancellationToken cancellation)
    : IAsyncEnumerable<T>
{
    public IAsyncEnumerator<T> GetAsyncEnumerator(CancellationToken cancellationToken = default)
    {
        var both = CancellationTokenSource.CreateLinkedTokenSource(cancellation, cancellationToken);
        return new Enumerator(open(both.Token).GetAsyncEnumerator(both.Token), both);
    }

    private sealed class Enumerator(IAsyncEnumerator<T> items, CancellationTokenSource cancellation) : IAsyncEnumerator<T>
    {
        private ExceptionDispatchInfo? _failure;

        public T Current => items.Current;

        public async ValueTask<bool> MoveNextAsync()
        {
            _failure?.Throw();
            try
            {
                return await items.MoveNextAsync().ConfigureAwait(false);
            }
            catch (Exception error)
            {
                _failure = ExceptionDispatchInfo.Capture(error);
                throw;
            }
        }

        public async ValueTask DisposeAsync()
        {
            await items.DisposeAsync().ConfigureAwait(false);
            cancellation.Dispose();
        }
    }
}

using Cairn.Api.V1;

namespace Cairn.Client;

/// <summary>A call failed. Unless this is an <see cref="UnknownOutcomeException"/>, it had no effect.</summary>
public class CairnException(string message, Failure failure) : Exception(message)
{
    /// <summary>What the last attempt met.</summary>
    public Failure Failure { get; } = failure;
}

/// <summary>A command may have been applied, or may still be applied.</summary>
public sealed class UnknownOutcomeException(string message, Failure failure) : CairnException(message, failure);

/// <summary>A value in <see cref="ClientSettings"/>, or a file that it names, is invalid.</summary>
public sealed class InvalidSettingException(string key, string problem) : ArgumentException($"Invalid setting {key}: {problem}")
{
    /// <summary>The setting as it is spelled in a configuration file, such as <c>tls.ca-file</c>.</summary>
    public string Key { get; } = key;

    /// <summary>The cause and the remedy.</summary>
    public string Problem { get; } = problem;
}

/// <summary>One attempt failed. Its <see cref="Operation"/> decides what follows.</summary>
internal sealed class AttemptException(Failure failure) : Exception(failure.Message)
{
    public Failure Failure { get; } = failure;
}

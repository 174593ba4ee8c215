package cairn.client;

import cairn.shaded.io.grpc.EquivalentAddressGroup;
import cairn.shaded.io.grpc.NameResolver;
import cairn.shaded.io.grpc.NameResolverProvider;
import cairn.shaded.io.grpc.NameResolverRegistry;
import cairn.shaded.io.grpc.Status;
import cairn.shaded.io.grpc.StatusOr;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;

/**
 * Resolves one {@code host:port}. The resolver of gRPC refuses names with an underscore, and always
 * prefers the first address of a name, so that a new connection would reach the same node.
 */
final class HostResolver extends NameResolver {
  /** The target of every channel, because each has a registry of its own. */
  static final String TARGET = "cairn:///endpoint";

  private final String address;
  private final Args args;
  private Listener2 listener;

  private HostResolver(String address, Args args) {
    this.address = address;
    this.args = args;
  }

  static NameResolverRegistry registryFor(String address) {
    NameResolverRegistry registry = new NameResolverRegistry();
    registry.register(new Provider(address));
    return registry;
  }

  @Override
  public String getServiceAuthority() {
    return address;
  }

  @Override
  public void start(Listener2 listener) {
    this.listener = listener;
    refresh();
  }

  @Override
  public void refresh() {
    args.getOffloadExecutor()
        .execute(() -> {
          ResolutionResult result =
              ResolutionResult.newBuilder().setAddressesOrError(lookUp()).build();
          args.getSynchronizationContext().execute(() -> listener.onResult2(result));
        });
  }

  @Override
  public void shutdown() {}

  private StatusOr<List<EquivalentAddressGroup>> lookUp() {
    int colon = address.lastIndexOf(':');
    int port = Integer.parseInt(address.substring(colon + 1));
    try {
      List<EquivalentAddressGroup> found = new ArrayList<>();
      for (InetAddress host : InetAddress.getAllByName(address.substring(0, colon))) {
        found.add(new EquivalentAddressGroup(new InetSocketAddress(host, port)));
      }
      Collections.shuffle(found);
      return StatusOr.fromValue(found);
    } catch (UnknownHostException unknown) {
      return StatusOr.fromStatus(
          Status.UNAVAILABLE.withDescription("cannot resolve the host").withCause(unknown));
    }
  }

  private static final class Provider extends NameResolverProvider {
    private final String address;

    Provider(String address) {
      this.address = address;
    }

    @Override
    public NameResolver newNameResolver(URI target, Args args) {
      return new HostResolver(address, args);
    }

    @Override
    public String getDefaultScheme() {
      return "cairn";
    }

    @Override
    protected boolean isAvailable() {
      return true;
    }

    @Override
    protected int priority() {
      return 5;
    }
  }
}

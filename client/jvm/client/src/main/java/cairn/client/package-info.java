/**
 * An asynchronous client for Cairn. Start with {@link cairn.client.CairnClient}.
 *
 * <p>The client sends every call to one endpoint and relies on that node to forward it to the
 * leader. All mutable state is confined to one thread, the event loop, which also does the network
 * I/O and runs gRPC's callbacks. It never runs user code.
 */
package cairn.client;

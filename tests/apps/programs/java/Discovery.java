import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisURI;
import io.lettuce.core.cluster.ClusterClientOptions;
import io.lettuce.core.cluster.ClusterTopologyRefreshOptions;
import io.lettuce.core.cluster.models.partitions.RedisClusterNode.NodeFlag;
import io.lettuce.core.codec.StringCodec;
import io.lettuce.core.masterreplica.MasterReplica;
import io.lettuce.core.resource.ClientResources;
import io.lettuce.core.resource.Delay;
import java.net.URI;
import java.time.Duration;
import java.util.Arrays;
import java.util.function.BiConsumer;
import java.util.function.UnaryOperator;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.redisson.Redisson;
import org.redisson.config.Config;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.RedisClusterClient;
import redis.clients.jedis.RedisSentinelClient;
import redis.clients.jedis.UnifiedJedis;

/** Jedis, Lettuce and Redisson through Sentinel and as cluster clients. fleet.py describes what a client does. */
public class Discovery {
    record Client(BiConsumer<String, String> set, UnaryOperator<String> get) {}

    static final String PASSWORD = System.getenv("PASSWORD");
    static final String MASTER = System.getenv("MASTER");

    static Stream<URI> urls(boolean cluster) {
        var addresses = System.getenv(cluster ? "SEEDS" : "SENTINELS").split(" ");
        return Arrays.stream(addresses).map(address -> URI.create("rediss://:" + PASSWORD + "@" + address));
    }

    static Client jedis(String name, boolean cluster) {
        var nodes = urls(cluster).map(url -> new HostAndPort(url.getHost(), url.getPort())).collect(Collectors.toSet());
        var config = DefaultJedisClientConfig.builder().ssl(true).password(PASSWORD).clientName(name).build();
        UnifiedJedis client = cluster
            ? RedisClusterClient.builder().nodes(nodes).clientConfig(config).build()
            : RedisSentinelClient.builder().masterName(MASTER).sentinels(nodes).sentinelClientConfig(config)
                .clientConfig(config).build();
        return new Client(client::set, client::get);
    }

    static Client lettuce(String name, boolean cluster) {
        var nodes = urls(cluster).map(RedisURI::create).toList();
        var resources = ClientResources.builder().reconnectDelay(Delay.constant(Duration.ofMillis(500))).build();
        if (cluster) {
            nodes.forEach(node -> node.setClientName(name));
            var client = io.lettuce.core.cluster.RedisClusterClient.create(resources, nodes);
            // As with Redis: by default, a refresh that comes too early blocks the next one for 30 s.
            var refresh = ClusterTopologyRefreshOptions.builder().enablePeriodicRefresh(Duration.ofSeconds(1)).build();
            client.setOptions(ClusterClientOptions.builder().topologyRefreshOptions(refresh)
                .nodeFilter(node -> !node.is(NodeFlag.FAIL)).build());
            var commands = client.connect().sync();
            return new Client(commands::set, commands::get);
        }
        var uri = RedisURI.builder().withSentinelMasterId(MASTER).withClientName(name).withPassword(PASSWORD.toCharArray());
        nodes.forEach(uri::withSentinel);
        var client = RedisClient.create(resources);
        var master = uri.withSsl(true).build();
        var commands = name.endsWith("-masterreplica")
            ? MasterReplica.connect(client, StringCodec.UTF8, master).sync()
            : client.connect(master).sync();
        return new Client(commands::set, commands::get);
    }

    static Client redisson(String name, boolean cluster) {
        var nodes = urls(cluster).map(url -> "rediss://" + url.getHost() + ":" + url.getPort()).toArray(String[]::new);
        var config = new Config().setPassword(PASSWORD).setCodec(org.redisson.client.codec.StringCodec.INSTANCE);
        // The default pools would open 72 TLS connections at the start.
        var servers = cluster
            ? config.useClusterServers().addNodeAddress(nodes)
            : config.useSentinelServers().setMasterName(MASTER).setSentinelPassword(PASSWORD).addSentinelAddress(nodes);
        servers.setMasterConnectionMinimumIdleSize(1).setSlaveConnectionMinimumIdleSize(1).setClientName(name);
        var client = Redisson.create(config);
        var lock = client.getLock(name + "-lock");
        lock.lock();
        lock.unlock();
        return new Client((key, value) -> client.getBucket(key).set(value), key -> client.<String>getBucket(key).get());
    }

    static void work(String name, Client client) {
        for (int round = 1; ; round++, java.util.concurrent.locks.LockSupport.parkNanos(100_000_000)) {
            String key = name + ":" + round, value = String.format(round % 50 == 0 ? "%-262144d" : "%d", round);
            try {
                client.set().accept(key, value);
                System.out.println("ACK " + name + " " + round + " " + System.currentTimeMillis());
                if (!value.equals(client.get().apply(key))) {
                    System.out.println("STALE " + key);
                }
            } catch (RuntimeException error) {
                System.out.println("FAILED " + name + " " + error);
            }
        }
    }

    static Thread start(String name) {
        boolean cluster = name.endsWith("-cluster");
        var thread = new Thread(() -> work(name, switch (name.split("-")[0]) {
            case "jedis" -> jedis(name, cluster);
            case "lettuce" -> lettuce(name, cluster);
            default -> redisson(name, cluster);
        }));
        thread.setUncaughtExceptionHandler((failed, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        thread.start();
        return thread;
    }

    /** The arguments are the names of the clients. */
    public static void main(String[] names) throws InterruptedException {
        for (Thread thread : Arrays.stream(names).map(Discovery::start).toList()) {
            thread.join();
        }
    }
}

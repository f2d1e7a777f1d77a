import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import com.google.common.hash.Hashing;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** Prints a topic's events as JSON. Arguments: name server, topic, group, [access key, secret]. */
public class Reader {
    public static void main(String[] args) {
        try {
            System.out.write((JSON.toJSONString(read(args)) + "\n").getBytes(StandardCharsets.UTF_8));
            System.out.flush();
            Runtime.getRuntime().halt(0);
        } catch (Exception error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    static List<Object> read(String[] args) throws Exception {
        DefaultMQPullConsumer consumer = new DefaultMQPullConsumer(
            args[2], args.length > 3 ? new AclClientRPCHook(new SessionCredentials(args[3], args[4])) : null);
        consumer.setNamesrvAddr(args[0]);
        consumer.start();
        List<Object> events = new ArrayList<>();
        Set<MessageQueue> queues = consumer.fetchSubscribeMessageQueues(args[1]);
        for (MessageQueue queue : queues) {
            for (long offset = 0; offset < consumer.maxOffset(queue); ) {
                PullResult result = consumer.pull(queue, "shop.order.paid", offset, 32);
                for (MessageExt message : result.getMsgFoundList()) {
                    events.add(checked(message, queues.size()));
                }
                offset = result.getNextBeginOffset();
            }
        }
        return events;
    }

    static List<Object> checked(MessageExt message, int queues) {
        String subject = message.getProperty("ce_subject");
        String id = message.getProperty("ce_id");
        if (message.getQueueId() != Hashing.consistentHash(subject.hashCode(), queues)
            || !subject.equals(message.getProperty("__SHARDINGKEY"))
            || !id.equals(message.getKeys())) {
            throw new IllegalStateException("wrong queue, sharding key or key: " + message);
        }
        JSONObject body = JSON.parseObject(new String(message.getBody(), StandardCharsets.UTF_8));
        return List.of(subject, body.getIntValue("number"), id, body.getString("note").length());
    }
}

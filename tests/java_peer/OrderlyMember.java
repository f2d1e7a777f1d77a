import com.alibaba.fastjson2.JSON;
import java.io.FileOutputStream;
import java.io.PrintStream;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;

/**
 * An orderly consumer with default settings for consuming, which stops when its standard input ends.
 *
 * <p>Arguments: the name server, the topic, the group, and a file that gets a line for each event.
 */
public class OrderlyMember {
    public static void main(String[] arguments) throws Exception {
        var journal = new PrintStream(new FileOutputStream(arguments[3], true));
        MessageListenerOrderly listener = (messages, context) -> {
            for (var message : messages) {
                var event = JSON.parseObject(message.getBody());
                // A single write, because other processes append to the same file.
                journal.print("java " + event.get("aggregate_id") + " " + event.get("total") + "\n");
            }
            return ConsumeOrderlyStatus.SUCCESS;
        };
        var consumer = new DefaultMQPushConsumer(arguments[2]);
        consumer.setNamesrvAddr(arguments[0]);
        // On a busy machine, the first request of a new JVM can exceed the default of three seconds.
        consumer.setMqClientApiTimeout(30_000);
        consumer.subscribe(arguments[1], "*");
        consumer.registerMessageListener(listener);
        consumer.start();
        System.in.readAllBytes();
        consumer.shutdown();
        System.exit(0); // the client leaves threads running
    }
}

import com.alibaba.fastjson2.JSON;
import com.alibaba.fastjson2.JSONReader;
import com.alibaba.fastjson2.JSONWriter;
import java.math.BigDecimal;
import java.time.*;
import java.util.*;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.common.message.Message;

/**
 * Sends five events and a broadcast in the Java framework's format, then reads the replies.
 *
 * <p>Arguments: the name server, the topic of events and the topic of broadcasts. For each reply it
 * prints the subscriber, the entity id, and the fields that differ from those it has sent.
 */
public class Peer {
    // On a busy machine, the first request of a new JVM can exceed the default of three seconds.
    static final int TIMEOUT_MILLIS = 30_000;

    public enum Channel { WEB, SHOP }

    public static class Line {
        String productCode;
        int quantity;

        @Override
        public boolean equals(Object other) {
            return other instanceof Line line && productCode.equals(line.productCode) && quantity == line.quantity;
        }
    }

    public static class Event {
        String eventId, entityId, operationCode;
        Instant occurredOn;
        long version;
    }

    public static class Values extends Event {
        long bigId;
        double ratio;
        boolean isGift;
        byte[] raw;
        String note, coupon, imageURL, longText;
        BigDecimal amount;
        Instant instant;
        LocalDateTime localAt, roundAt;
        Date legacyDate;
        OffsetDateTime offsetAt;
        LocalDate dueDate;
        LocalTime opensAt;
        Duration wait;
        UUID reference;
        Channel channel;
        Map<Integer, String> byNumber;
        Map<Channel, BigDecimal> byChannel;
        List<Line> lines;
    }

    public static class Copy {
        String name, realEventName, eventData, deliveryPolicy;
        Boolean onlyThis;
    }

    static Values values(String entityId) {
        var values = new Values();
        values.eventId = UUID.randomUUID().toString();
        values.entityId = entityId;
        values.operationCode = "PAY";
        values.occurredOn = Instant.parse("2026-03-04T05:06:07.123456789Z");
        values.version = 2;
        values.bigId = (1L << 60) + 1;
        values.ratio = 1e-7;
        values.isGift = true;
        values.raw = new byte[] {0, 127, -128, -1};
        values.note = "\u8336 {1:\"x\"}";
        values.imageURL = "tea.png";
        values.longText = "x".repeat(5000); // the client compresses it
        values.amount = new BigDecimal("12345678901234567890.50");
        values.instant = Instant.parse("2026-01-02T03:04:05.123Z");
        values.localAt = LocalDateTime.ofInstant(values.instant, ZoneId.systemDefault());
        values.roundAt = values.localAt.withNano(0).withSecond(0);
        values.legacyDate = Date.from(values.instant);
        values.offsetAt = values.instant.atOffset(ZoneOffset.UTC);
        values.dueDate = LocalDate.of(2026, 2, 1);
        values.opensAt = LocalTime.of(9, 30, 0, 500_000_000);
        values.wait = Duration.ofMillis(-3_690_500);
        values.reference = new UUID(0, 1);
        values.channel = Channel.WEB;
        values.byNumber = new TreeMap<>(Map.of(-1, "x", 2, "y"));
        values.byChannel = Map.of(Channel.SHOP, BigDecimal.TEN);
        var line = new Line();
        line.productCode = "tea";
        line.quantity = 2;
        values.lines = List.of(line);
        return values;
    }

    static void send(String nameServer, String topic, String broadcasts) throws Exception {
        var producer = new DefaultMQProducer(topic + "-java");
        producer.setNamesrvAddr(nameServer);
        producer.setSendMsgTimeout(TIMEOUT_MILLIS);
        producer.setMqClientApiTimeout(TIMEOUT_MILLIS);
        producer.start();
        for (int number = 0; number < 5; number++) {
            var copy = new Copy();
            copy.realEventName = "PaidEvent";
            copy.eventData = JSON.toJSONString(values("order-" + number), JSONWriter.Feature.FieldBased);
            copy.deliveryPolicy = "IMMEDIATE";
            copy.onlyThis = false;
            for (var name : List.of("warehouse", "mail", "audit")) {
                copy.name = name;
                var body = JSON.toJSONBytes(copy, JSONWriter.Feature.FieldBased);
                producer.send(new Message(topic, null, "order-" + number, body));
            }
        }
        var source = UUID.randomUUID();
        for (int attempt = 0; attempt < 2; attempt++) {
            var envelope = Map.of(
                "aggregateId", "tea", "aggregateType", "Stock", "causeOperation", "COUNT",
                "messageId", UUID.randomUUID(), "occurredOn", Instant.now(), "schemaVersion", 1,
                "payload", Map.of("onHand", 7), "sourceEventId", source, "version", 3);
            producer.send(new Message(broadcasts, null, "stock-service", JSON.toJSONBytes(envelope)));
        }
        producer.shutdown();
    }

    static void read(String nameServer, String topic) throws Exception {
        var consumer = new DefaultLitePullConsumer(topic + "-java");
        consumer.setNamesrvAddr(nameServer);
        consumer.setMqClientApiTimeout(TIMEOUT_MILLIS);
        consumer.start();
        var queues = consumer.fetchMessageQueues(topic);
        consumer.assign(queues);
        for (var queue : queues) {
            consumer.seekToBegin(queue);
        }
        for (int replies = 0; replies < 10; ) {
            for (var message : consumer.poll()) {
                var copy = JSON.parseObject(message.getBody(), Copy.class, JSONReader.Feature.FieldBased);
                if (copy.realEventName.equals("ShippedEvent") && !copy.onlyThis) {
                    var event = JSON.parseObject(copy.eventData, Values.class, JSONReader.Feature.FieldBased);
                    Objects.requireNonNull(event.occurredOn);
                    UUID.fromString(event.eventId);
                    System.out.println("reply " + copy.name + " " + event.entityId + " " + differences(event));
                    replies++;
                }
            }
        }
        consumer.shutdown();
    }

    static List<String> differences(Values event) throws Exception {
        var found = new ArrayList<String>();
        for (var field : Values.class.getDeclaredFields()) {
            if (!Objects.deepEquals(field.get(values("")), field.get(event))) {
                found.add(field.getName() + "=" + field.get(event));
            }
        }
        return found;
    }

    public static void main(String[] arguments) {
        try {
            send(arguments[0], arguments[1], arguments[2]);
            read(arguments[0], arguments[1]);
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.exit(0); // the client leaves threads running
    }
}

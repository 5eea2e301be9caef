// Sends with the JavaScript SDK, which verifies the digests, and prints what sqs-consumer handles. Argument: the endpoint.
import { CreateQueueCommand, SendMessageBatchCommand, SQSClient } from "@aws-sdk/client-sqs";
import { Consumer } from "sqs-consumer";

const sqs = new SQSClient({ endpoint: process.argv[2] });
const { QueueUrl } = await sqs.send(new CreateQueueCommand({ QueueName: "javascript" }));
const Entries = ["one", "fails once", "<ü😀>"].map((MessageBody, index) => ({
  Id: String(index),
  MessageBody,
  MessageAttributes: { index: { DataType: "Number", StringValue: String(index) } },
}));
await sqs.send(new SendMessageBatchCommand({ QueueUrl, Entries }));

const handled = [];
const consumer = Consumer.create({
  sqs,
  queueUrl: QueueUrl,
  batchSize: 10,
  terminateVisibilityTimeout: true,
  messageAttributeNames: ["All"],
  messageSystemAttributeNames: ["ApproximateReceiveCount"],
  async handleMessage(message) {
    if (message.Body === "fails once" && message.Attributes.ApproximateReceiveCount === "1") throw new Error("later");
    return message;
  },
});
consumer.on("processing_error", () => {});
consumer.on("error", (error) => {
  console.error(error);
  process.exit(1);
});
consumer.on("message_processed", (message) => {
  handled[message.MessageAttributes.index.StringValue] = [message.Body, message.Attributes.ApproximateReceiveCount];
  if (handled.filter(Boolean).length === Entries.length) {
    consumer.stop({ abort: true });
    const error = sqs.send(new SendMessageBatchCommand({ QueueUrl: `${QueueUrl}-missing`, Entries }));
    error.catch(({ name }) => console.log(JSON.stringify({ handled, error: name })));
  }
});
consumer.start();

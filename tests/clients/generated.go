// With a client by OpenAPI Generator: keep a topic's messages for 30 days, run a job, and meet an error by its code.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"

	"example/falconq"
)

const thirtyDaysMs int64 = 30 * 24 * 60 * 60 * 1000

func must[T any](answer T, _ *http.Response, err error) T {
	if err != nil {
		panic(err)
	}
	return answer
}

func main() {
	configuration := falconq.NewConfiguration()
	configuration.Servers = falconq.ServerConfigurations{{URL: os.Args[1]}}
	client, ctx := falconq.NewAPIClient(configuration), context.Background()
	topics, messages, queues := client.TopicsAPI, client.MessagesAPI, client.QueuesAPI

	retention := falconq.TopicSettingsRetentionAnyOf{Ms: &falconq.TopicSettingsRetentionAnyOfMs{Int64: new(thirtyDaysMs)}}
	settings := falconq.NewTopicSettings()
	settings.SetRetention(falconq.TopicSettingsRetention{TopicSettingsRetentionAnyOf: &retention})
	settings.SetMaxDeliveries(7)
	must(topics.PutTopic(ctx, "jobs").TopicSettings(*settings).Execute())
	change := falconq.NewTopicSettings()
	change.SetMaxInFlight(5)
	must(topics.PutTopic(ctx, "jobs").TopicSettings(*change).Execute())
	topic := must(topics.ListTopics(ctx).Execute()).Topics[0]
	fmt.Println("topic:", topic.Retention.GetMs(), topic.MaxDeliveries, topic.MaxInFlight)
	fmt.Println("ready:", must(client.OperationsAPI.GetCluster(ctx).Execute()).Ready)

	job := falconq.NewPublishBody(map[string]int{"build": 17})
	job.SetKeepOutcomeMs(thirtyDaysMs)
	published := must(messages.CreateMessage(ctx, "jobs").IdempotencyKey("build-17").PublishBody(*job).Execute())
	pull := falconq.PullBody{WaitMs: falconq.PtrInt64(20_000)}
	delivery := must(queues.Pull(ctx, "jobs", "builder").PullBody(pull).Execute()).Deliveries[0]
	fmt.Println("job:", delivery.Message)
	done := falconq.NewCompleteBody(delivery.Lease.Get().Id)
	done.SetResult("app-17.tar.gz")
	must(queues.Ack(ctx, "jobs", "builder").AckBody(falconq.AckBody{Complete: []falconq.CompleteBody{*done}}).Execute())
	ended := must(messages.GetMessage(ctx, "jobs", published.GetId()).Consumer("builder").Execute())
	fmt.Println("result:", ended.Result)

	_, _, err := topics.GetTopic(ctx, "nowhere").Execute()
	if refusal, ok := errors.AsType[*falconq.GenericOpenAPIError](err); ok {
		var problem falconq.Problem
		fmt.Println("error:", must(&problem, nil, json.Unmarshal(refusal.Body(), &problem)).Code)
	}
}

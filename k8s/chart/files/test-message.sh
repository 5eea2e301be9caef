#!/bin/sh
# Publishes a message and reads it back, in a topic that is deleted afterwards. The chart and `make deploy` run this in a pod.
set -eu
topic=falconq-test-message
message=hello-$(date +%s)-$$
# The nodes' topic_defaults might refuse a new consumer, or start it behind the message.
falconq topic set "$topic" autoCreateConsumers=true consumerStart=earliest > /dev/null
trap 'falconq topic delete "$topic" --yes > /dev/null' EXIT
falconq publish "$topic" "$message" > /dev/null
delivered=$(falconq consume "$topic" test --all)
case $delivered in
  *"$message"*) echo "Published and read a test message." ;;
  *) echo "The test message was published, but was not delivered." >&2; exit 1 ;;
esac

# Sidekiq: load this file in a worker, or run it to add jobs and scheduled jobs. journal.py describes the events.
require "sidekiq"

REGION = ENV.fetch("REGION")
Redis.silence_deprecations = true if Redis.respond_to?(:silence_deprecations=)
Sidekiq.configure_client { |config| config.redis = { url: ENV.fetch("REDIS_URLS") } }
Sidekiq.configure_server do |config|
  config.redis = { url: ENV.fetch("REDIS_URLS") }
  config.options[:poll_interval_average] = 0.5
end

def note(event, name)
  File.write(ENV.fetch("JOURNAL"), "#{event} #{name} #{REGION} #{Time.now.to_f}\n", mode: "a")
end

class Run
  include Sidekiq::Worker

  def perform(name) = note("ran", name)
end

if $PROGRAM_NAME == __FILE__
  %w[plain delayed].cycle.with_index do |kind, number|
    sleep 0.4
    next if File.exist?(ENV.fetch("PAUSE"))

    note("tried", name = "#{REGION}-#{number}-#{kind}")
    kind == "plain" ? Run.perform_async(name) : Run.perform_in(0.5, name)
    note("sent", name)
  rescue Redis::BaseError => error
    warn error
  end
end

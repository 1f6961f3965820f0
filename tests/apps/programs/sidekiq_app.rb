# Sidekiq: load this file in a worker; run it to add batches of jobs until the key "stop" exists, or else JOBS at once.
require "sidekiq"

URL = ENV.fetch("REDIS_URLS")
QUEUE = ENV.fetch("QUEUE", "default")
RUNS = "runs#{ENV['QUEUE']}"
# Sidekiq 6.4 uses calls that redis-rb 4.8 warns about on every job.
Redis.silence_deprecations = true if Redis.respond_to?(:silence_deprecations=)
Sidekiq.configure_client { |config| config.redis = { url: URL } }
Sidekiq.configure_server { |config| config.redis = { url: URL } }

class Square
  include Sidekiq::Worker
  sidekiq_options queue: QUEUE

  def perform(number)
    sleep ENV["JOB_SECONDS"].to_f
    Sidekiq.redis do |client|
      client.hincrby(RUNS, number, 1)
      client.sadd("workers", [URL])
    end
  end
end

if $PROGRAM_NAME == __FILE__
  client = Redis.new(url: URL)
  produced = Integer(ENV.fetch("JOBS", "0"))
  produced.times { |number| Square.perform_async(number) }
  until ENV.key?("JOBS") || client.exists?("stop")
    10.times { Square.perform_async((produced += 1) - 1) }
    sleep 0.02 until client.hlen(RUNS) == produced
  end
  client.set("produced", produced)
end

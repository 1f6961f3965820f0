# For `sidekiq --require`: enqueues JOBS empty jobs one by one while the process runs them. Exits after the last.
require "sidekiq"

JOBS = Integer(ENV.fetch("JOBS"))
FINISHED = Thread::Queue.new

class EmptyJob
  include Sidekiq::Worker

  def perform(number)
    FINISHED << number
  end
end

Thread.abort_on_exception = true
Sidekiq.logger.level = Logger::WARN
Sidekiq.configure_server do |config|
  config.on(:startup) do
    Thread.new do
      JOBS.times { |number| EmptyJob.perform_async(number) }
      JOBS.times { FINISHED.pop }
      # An orderly shutdown waits for the timeout of BRPOP.
      exit!(0)
    end
  end
end
